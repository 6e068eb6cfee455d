# SPDX-License-Identifier: Apache-2.0
"""From signed repositories: node1 installs the .deb with apt, node2 the .rpm with dnf. The tests build on each other.

node2 is a Debian with Debian's rpm and dnf. A package without files tells rpm what the system has.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from farmd.base.errors import Refused
from farmd.control.install import package as package_file
from farmd.lab.lab import Lab
from farmd.lab.plan import VIP
from tests.servers.conftest import MakeServers, newer
from tests.servers.installing import NODES, assert_served_by, form, must

pytestmark = pytest.mark.lab

ROOT = Path(__file__).parents[2]
URL = "http://10.77.0.11:8099"
INSTALLED = "rpm --query --queryformat='%{VERSION} %{SHA256HEADER}' farmd"


def build(folder: Path, version: str) -> tuple[Path, Path]:
    """The .deb and the .rpm."""
    subprocess.run([ROOT / "packaging/build", "--rpm", "--out", folder, version], check=True)
    return next(folder.glob("*.deb")), next(folder.glob("*.rpm"))


def empty_rpm(folder: Path, name: str, version: str, head: str = "", scripts: str = "") -> Path:
    """A package without files."""
    spec = f"Name: {name}\nVersion: {version}\nRelease: 1\nSummary: x\nLicense: x\n{head}\n"
    (folder / "spec").write_text(f"{spec}%description\n%files\n{scripts}\n")
    subprocess.run(["rpmbuild", "-bb", "--quiet", f"--define=_topdir {folder}", folder / "spec"], check=True)
    return next(folder.glob(f"RPMS/*/{name}-*.rpm"))


def bring(lab: Lab, node: str, *files: Path) -> str:
    """Copy files to a server. Returns their paths there."""
    return " ".join("/var/tmp/" + Path(shutil.copy(file, lab.server(node).path("/var/tmp"))).name for file in files)


@pytest.fixture(scope="module")
def first(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, Path]:
    return build(tmp_path_factory.mktemp("first"), "1.0")


@pytest.fixture(scope="module")
def lab(module_servers: MakeServers, first: tuple[Path, Path], tmp_path_factory: pytest.TempPathFactory) -> Lab:
    folder = tmp_path_factory.mktemp("site")
    keys = os.environ | {"GNUPGHOME": str(tmp_path_factory.mktemp("keys"))}
    try:
        key = ["--batch", "--passphrase=", "--quick-generate-key", "Test <test@localhost>", "rsa3072", "sign", "never"]
        subprocess.run(["gpg", *key], env=keys, check=True, capture_output=True)
        subprocess.run(
            [ROOT / "packaging/repository", "test@localhost", URL, folder / "site", *first], env=keys, check=True
        )
    finally:
        subprocess.run(["gpgconf", "--kill", "gpg-agent"], env=keys, check=False)

    lab = module_servers(2, clients=1, debian=(13,), packages=("rpm", "dnf", "gpg", "gpg-agent"))
    shutil.copytree(folder / "site", lab.server("node1").path("/srv/site"))
    must(lab, "node1", "systemd-run python3 -m http.server --directory /srv/site 8099")
    must(lab, "node1", "rm -f /etc/apt/sources.list /etc/apt/sources.list.d/*")  # They are out of reach.

    needs = subprocess.check_output(["rpm", "--query", "--requires", "--package", first[1]], text=True).splitlines()
    provides = ["python3 = 3.13", *(need for need in needs if not re.match(r"rpmlib|\(", need))]
    system = bring(lab, "node2", empty_rpm(folder, "system", "1", "\n".join(f"Provides: {one}" for one in provides)))
    must(lab, "node2", "mkdir -p /etc/rpm /etc/dnf/vars /etc/yum.repos.d; echo 13 >/etc/dnf/vars/releasever")
    must(lab, "node2", f"echo '%_dbpath /var/lib/rpm' >/etc/rpm/macros; rpm --install {system}")
    return lab


def test_an_rpm_is_read_as_rpm_reads_it(first: tuple[Path, Path]) -> None:
    data = first[1].read_bytes()
    query = ["rpm", "--query", "--queryformat=%{ARCH} %{VERSION} %{SHA256HEADER}", "--package", first[1]]

    read = package_file.read(data, "it")

    assert [read.architecture, read.version, read.files] == subprocess.check_output(query, text=True).split()
    with pytest.raises(Refused, match="cut short"):
        package_file.read(data[:-1], "it")


def test_apt_and_dnf_install_from_the_repositories_and_the_servers_form_a_farm(lab: Lab) -> None:
    fetch = f"curl -fsS --retry 20 --retry-connrefused --retry-delay 1 {URL}"
    must(lab, "node1", f"{fetch}/farmd.sources -o /etc/apt/sources.list.d/farmd.sources")
    must(lab, "node1", "apt-get -q --error-on=any update; apt-get -qy install farmd")
    must(lab, "node2", f"{fetch}/farmd.repo -o /etc/yum.repos.d/farmd.repo")
    must(lab, "node2", "dnf -y install farmd")

    form(lab)

    assert_served_by(lab, NODES)
    assert must(lab, "node2", "systemctl is-enabled farmd farm-web farm-drain farm-cover") == "enabled\n" * 4
    assert must(lab, "node2", "rpm --verify farmd") == ""


def test_a_repository_that_was_changed_is_refused(lab: Lab) -> None:
    must(
        lab,
        "node1",
        "cd /srv/site; sed -i s/Label:.farmd/Label:\\ other/ apt/dists/*/InRelease; echo >>rpm/repodata/repomd.xml",
    )

    assert lab.server("node1").run(["apt-get", "-q", "--error-on=any", "update"]).returncode != 0
    assert "signature" in lab.server("node2").run(["sh", "-c", "dnf clean all; dnf -y makecache"]).stderr.lower()


def test_an_rpm_that_does_not_serve_goes_back_to_one_that_was_never_kept(
    lab: Lab, first: tuple[Path, Path], tmp_path: Path
) -> None:
    broken = empty_rpm(tmp_path, "farmd", "2.0", scripts="%posttrans\nsystemctl stop farmd")
    files = bring(lab, "node1", newer(first[0], tmp_path, "2.0"), broken)
    before = must(lab, "node2", INSTALLED)

    said = lab.server("node1").run(["sh", "-c", f"farmctl upgrade {files}"]).stderr

    assert "the upgrade of node2: it went back" in said, said + must(lab, "node2", "journalctl -u farm-upgrade")
    assert must(lab, "node2", INSTALLED) == before
    assert must(lab, "node2", "rpm --verify farmd") == ""
    assert_served_by(lab, NODES)


def test_each_server_is_upgraded_with_its_kind_of_package(lab: Lab, tmp_path: Path) -> None:
    deb, rpm = (bring(lab, "node2", file) for file in build(tmp_path, "3.0"))
    engine = must(lab, "node2", "systemctl show --property=MainPID farm-engine")
    assert "node1: it needs the .deb" in lab.server("node2").run(["farmctl", "upgrade", rpm]).stderr

    said = must(lab, "node2", f"farmctl upgrade {deb} {rpm}")

    assert re.findall(r"node\d runs .*", said) == ["node1 runs 3.0", "node2 runs 3.0"]
    assert must(lab, "node2", f"farmctl upgrade {deb} {rpm}").count("runs 3.0 already") == 2
    assert must(lab, "node2", "systemctl show --property=MainPID farm-engine") == engine
    assert_served_by(lab, NODES)


def test_a_removed_rpm_hands_over_and_leaves_only_configuration_and_state(lab: Lab) -> None:
    must(lab, "node2", "dnf -y --disablerepo=farmd remove --noautoremove farmd")

    assert_served_by(lab, ["node1"])
    assert str(VIP) not in must(lab, "node2", "ip address")
    assert must(lab, "node2", "find /usr /etc/systemd -name '*farm*'") == ""
    must(lab, "node2", "test -e /etc/farmd/farm.key")
