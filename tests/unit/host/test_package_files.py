# SPDX-License-Identifier: Apache-2.0
"""A service's settings by its package's list of files, with the real dpkg and rpm on databases of their own."""

import subprocess
from unittest.mock import AsyncMock

import pytest

from farmd.host import package_files, systemd

UNIT = "/usr/lib/systemd/system/leased.service"
FILES = {
    "acme-server": [UNIT, "/etc/logrotate.d/leased", "/etc/default/leased", "/var/lib/leases"],
    "acme-common": ["/etc/leases/server.conf"],
    "acme-client": ["/etc/leases/client one.conf"],
}


def register_with_dpkg(folder, monkeypatch):
    monkeypatch.setenv("DPKG_ADMINDIR", str(folder))
    (folder / "info").mkdir()
    status = ""
    for name, files in FILES.items():
        (folder / f"info/{name}.list").write_text("\n".join([*files, ""]))
        status += f"Package: {name}\nStatus: install ok installed\nVersion: 1\nArchitecture: all\n"
        status += "Depends: acme-common (= 1) | acme-other, libc6\n" * (UNIT in files)
        status += "".join(["Conffiles:\n", *(f" {one} {'0' * 32}\n" for one in files if "/etc/" in one), "\n"])
    (folder / "status").write_text(status)


def register_with_rpm(folder, monkeypatch):
    monkeypatch.setenv("HOME", str(folder))
    (folder / ".rpmmacros").write_text(f"%_dbpath {folder}/db\n%_topdir {folder}\n%__os_install_post %{{nil}}\n")
    for name, files in FILES.items():
        lines = [f"Name: {name}", "Version: 1", "Release: 1", "Summary: x", "License: x", "BuildArch: noarch"]
        lines += ["Requires: acme-common = 1"] * (UNIT in files)
        lines += ["%description", "%install", *(f'install -Dm644 /dev/null "%buildroot{one}"' for one in files)]
        lines += ["%files", *(f'{"%config" * ("/etc/" in one)} "{one}"' for one in files)]
        (folder / "spec").write_text("\n".join(lines))
        subprocess.run(["rpmbuild", "--quiet", "-bb", folder / "spec"], check=True)
    subprocess.run(["rpm", "--install", "--justdb", "--nodeps", *folder.glob("RPMS/*/*.rpm")], check=True)


@pytest.mark.parametrize("register", [register_with_dpkg, register_with_rpm])
async def test_settings_and_data_are_found_under_names_that_the_unit_does_not_have(register, tmp_path, monkeypatch):
    register(tmp_path, monkeypatch)
    monkeypatch.setattr(systemd, "source_file", AsyncMock(side_effect=[UNIT, __file__]))

    found = await package_files.of_unit("leased")

    assert found.settings == ("/etc/default/leased", "/etc/leases")
    assert found.foreign == ("/etc/leases/client one.conf",)
    assert found.data == ("/var/lib/leases",)
    assert await package_files.of_unit("home-made") == package_files.PackageFiles()


@pytest.mark.parametrize(
    ("listed", "expected"),
    [
        (["shop.conf", "shop.d/a", "cron.daily/shop", "ppp/ip-up.d/shop"], ["shop.conf", "shop.d"]),
        (["docker/registry/config.yml"], ["docker/registry"]),
        (["ldap/schema/core.ldif", "ldap/sasl2/a"], ["ldap"]),
        (["apache2/conf-available/shop.conf"], ["apache2/conf-available/shop.conf"]),
    ],
)
def test_the_folders_of_other_programs_are_left_out(listed, expected):
    found = package_files.classified(["shop"], [f"/etc/{one}" for one in listed], [])
    assert found.settings == tuple(f"/etc/{one}" for one in expected)
