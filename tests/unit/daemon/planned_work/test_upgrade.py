# SPDX-License-Identifier: Apache-2.0
"""How farmd takes another version's package."""

from __future__ import annotations

import base64
import hashlib
import json
import os
import subprocess
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from farmd.base.errors import KernelError
from farmd.base.findings.catalogue.admin import NOT_INSTALLED_FROM_PACKAGE, PACKAGE_DOES_NOT_FIT
from farmd.base.findings.catalogue.backups import BACKUP_OVERDUE
from farmd.base.findings.catalogue.install import NOT_A_PACKAGE
from farmd.base.findings.catalogue.operations import PACKAGE_MISSING, UPGRADE_UNHEALTHY
from farmd.base.findings.catalogue.usage import SEVERAL_PACKAGES
from farmd.control.install import layout
from farmd.control.install.layout import Kind
from farmd.daemon.api import server as api
from farmd.daemon.planned_work import upgrade
from farmd.host import systemd
from farmd.interfaces.cli.session import Session
from farmd.model.answers import ServiceData
from farmd.model.cluster.nodes import MemberState
from farmd.model.operations import UpgradeOrder
from farmd.status.diagnosis import diagnose
from tests.raising import raises_kind, raises_variant
from tests.support.operations import conducted
from tests.unit.control.install.debs import SUMS, deb
from tests.unit.fake_farmd import FakeFarmd, farm_status
from tests.unit.interfaces.console.browsing import send


async def test_a_package_that_is_being_installed_is_not_written_over(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def show(unit: str) -> Any:
        return SimpleNamespace(runs=unit == upgrade.UNIT)

    monkeypatch.setattr(systemd, "present", lambda: True)
    monkeypatch.setattr(systemd, "show", show)
    (tmp_path / "upgrade").mkdir()
    (tmp_path / "upgrade" / "new.deb").write_bytes(b"the first one")
    app = api.build(FakeFarmd(tmp_path), upgrade.PackageUpgrade(tmp_path, None, lambda *_: None).routes)

    package = json.dumps({"offset": 0, "data": base64.b64encode(b"other").decode()}).encode()
    begin = json.dumps({"sha256": hashlib.sha256(b"other").hexdigest()}).encode()
    asked = (("/v1/upgrade/package", package), ("/v1/upgrade", begin))
    assert [(await send(app, "POST", path, {}, body))[0] for path, body in asked] == [200, 409]
    assert (tmp_path / "upgrade" / "new.deb").read_bytes() == b"the first one"


async def test_a_package_that_comes_while_another_one_is_looked_at_is_not_installed_for_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    coming = tmp_path / "upgrade" / "coming.package"
    coming.parent.mkdir()
    coming.write_bytes(b"mine")

    monkeypatch.setattr(systemd, "present", lambda: True)
    monkeypatch.setattr(systemd, "show", AsyncMock(return_value=SimpleNamespace(runs=False)))
    monkeypatch.setattr(upgrade.PackageUpgrade, "_check_package_fits", lambda _: coming.write_bytes(b"theirs"))
    part = upgrade.PackageUpgrade(tmp_path, None, lambda *_: None)
    order = json.dumps({"sha256": hashlib.sha256(b"mine").hexdigest()}).encode()

    status, _, answer = await send(api.build(FakeFarmd(tmp_path), part.routes), "POST", "/v1/upgrade", {}, order)

    assert (status, json.loads(answer)["data"]["cause"]) == (409, "it arrived incomplete or damaged")
    assert coming.read_bytes() == b"theirs"


async def test_who_ordered_an_upgrade_at_the_console_is_told_how_it_ended(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    told: list[tuple[object, ...]] = []
    unit = SimpleNamespace(runs=False)
    monkeypatch.setattr(upgrade, "is_operation_running", lambda _: unit.runs)
    part = upgrade.PackageUpgrade(tmp_path, None, lambda *event: told.append(event))
    progress = tmp_path / "upgrade" / "progress"
    progress.parent.mkdir()
    progress.write_text("node1 runs 7.1\nall nodes run the new version\n")

    for number, said in enumerate(("", "node1: gets the package\n", "farmctl: the upgrade of node1: it went back\n")):
        await part.poll()
        assert told == []
        unit.runs = True
        with progress.open("a") as file:
            file.write(said)
        os.utime(progress, (number, number))
    unit.runs = False
    await part.poll()
    await part.poll()
    assert told == [("upgrade.ended", "farmctl: the upgrade of node1: it went back")]


@pytest.mark.parametrize(
    ("name", "architecture", "installed", "kind", "values"),
    [
        ("nginx", "amd64", Kind.DEB, NOT_A_PACKAGE, {}),
        ("farmd", "amd64", None, NOT_INSTALLED_FROM_PACKAGE, {"remedy": "Upgrade it by hand"}),
        ("farmd", "amd64", Kind.WHEEL, NOT_INSTALLED_FROM_PACKAGE, {"remedy": upgrade.package.WITH_PIPX}),
        ("farmd", "amd64", Kind.RPM, PACKAGE_DOES_NOT_FIT, {"needed": "rpm", "architecture": "x86_64"}),
        ("farmd", "arm64", Kind.DEB, PACKAGE_DOES_NOT_FIT, {"given": "deb", "built_for": "aarch64"}),
    ],
)
def test_only_a_package_of_farmd_that_fits_is_installed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, architecture: str, installed: Kind | None, kind, values
) -> None:
    monkeypatch.setattr(systemd, "present", lambda: True)
    monkeypatch.setattr("platform.machine", lambda: "x86_64")
    monkeypatch.setattr(layout, "installed_kind", lambda: installed)
    (tmp_path / "upgrade").mkdir()
    coming = deb(tmp_path / "upgrade" / "coming.package", name, architecture=architecture)

    with raises_variant(kind, **values):
        upgrade.PackageUpgrade(tmp_path, None, lambda *_: None)._check_package_fits()
    assert coming.exists()


@pytest.mark.parametrize(
    ("before", "after", "end"),
    [
        ([], [], "done"),
        (["node3 is failed", "web is down"], ["nobody serves web"], "done"),
        (["node3 is failed"], ["node3 is failed", "nobody serves web"], "went back"),
        (["web is down"], ["node3 is failed"], "went back"),
    ],
)
def test_a_server_goes_back_if_something_new_is_wrong(
    tmp_path: Path, before: list[str], after: list[str], end: str
) -> None:
    """`upgrade-server` itself, with programs that stand in for dpkg, apt-get and farmctl. Versions differ in words."""
    for name, why in (("before", before), ("after", after)):
        status = farm_status()
        status["services"] = [ServiceData(rule="web", served=False, why=one) for one in why if "web" in one]
        status["members"][2]["state"] = "failed" if "node3 is failed" in why else "up"
        (tmp_path / f"{name}.json").write_text(json.dumps({"data": status}, indent=2))
    said = "if [ -e installed ]; then cat after.json; else cat before.json; fi"
    stubs = {
        "farmctl": said,
        "apt-get": "touch installed",
        "dpkg-deb": 'case "$*" in *--build*) touch old.deb ;; esac',
        "sleep": "",
        "seq": "echo 1 2 3",  # Its tries.
        **dict.fromkeys(("dpkg", "dpkg-query"), ""),
    }

    assert run_upgrade_server(tmp_path, stubs).startswith(end)


def test_a_file_that_dpkg_lists_without_its_folder_is_kept_for_the_way_back(tmp_path: Path) -> None:
    """That is how dpkg lists a later version's conffile on a server that has gone back."""
    listed, unlisted = tmp_path / "usr", tmp_path / "etc/later version"
    for folder in (listed, unlisted):
        folder.mkdir(parents=True)
        (folder / "file").write_text(folder.name)
    (listed / "link").symlink_to("file")
    paths = [listed, listed / "file", listed / "link", listed / "left-out", unlisted / "file"]
    (tmp_path / "listed").write_text("".join(f"{path}\n" for path in paths))
    (tmp_path / "status.json").write_text(json.dumps({"data": farm_status()}, indent=2))
    stubs = {
        "farmctl": "cat status.json",
        "dpkg-query": 'case "$1" in --listfiles) cat listed ;; --show) echo 1 ;; esac',
        "dpkg-deb": 'case "$*" in *--build*) cp -a tree kept && touch old.deb ;; esac',
        "seq": "echo 1 2 3",
        **dict.fromkeys(("apt-get", "dpkg", "sleep"), ""),
    }

    assert run_upgrade_server(tmp_path, stubs) == "done\n"

    kept = tmp_path / "kept" / tmp_path.relative_to("/")
    assert (kept / "etc/later version/file").read_text() == "later version"
    assert (kept / "usr/file").read_text() == "usr"
    assert (kept / "usr/link").readlink() == Path("file")


def run_upgrade_server(folder: Path, stubs: dict[str, str]) -> str:
    """The state in which the script ends. `stubs`: a shell command for each program that must not really run."""
    (folder / "bin").mkdir()
    for name, text in stubs.items():
        (folder / "bin" / name).write_text(f"#!/bin/sh\n{text}\n")
        (folder / "bin" / name).chmod(0o755)
    (folder / "new.deb").touch()
    script = Path(__file__).parents[4] / "farmd/control/install/scripts/upgrade-server"
    subprocess.run([script, folder, "deb"], env={"PATH": f"{folder}/bin:/usr/bin:/bin"}, check=False)
    return (folder / "state").read_text()


NEW = hashlib.sha256(SUMS).hexdigest()


class Server:
    """A server's farmd, which installs what it gets within one look."""

    def __init__(self, files: str, **about: str) -> None:
        self.files = files
        self.about = {"kind": "deb", "architecture": "x86_64"} | about
        self.runs = False
        self.starts = False
        self.got = 0

    def other_statuses(self, _):
        return {}

    def status(self) -> Any:
        return SimpleNamespace(data=farm_status())

    def upgrade_state(self) -> Any:
        if self.starts:
            self.starts = False
            raise KernelError("`systemctl show`", "exit status -15", "See the log")
        self.runs, runs = False, self.runs
        return SimpleNamespace(data={"version": "2", "files": self.files, "runs": runs, "state": "done"} | self.about)

    def send_package(self, *_: object) -> None:
        self.got += 1

    def install_package(self, sha256: str) -> None:
        self.sha256 = sha256
        self.files = NEW


def upgrade_with(files, force=False):
    list(conducted("upgrade", UpgradeOrder([str(file) for file in files], force), Session.from_environment()))


def test_an_interrupted_upgrade_goes_on_where_it_was(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    servers = {"node2": Server(NEW), "node3": Server("old"), None: Server(NEW)}
    servers["node3"].runs = True  # The order was interrupted, the installation was not: this one was another version's.
    monkeypatch.setattr(Session, "client", lambda session: servers[session.node])
    servers["node2"].starts = True  # farmd was just ended, with the programs that it had asked.
    deb(tmp_path / "new.deb")

    upgrade_with([tmp_path / "new.deb"])

    assert [server.got for server in servers.values()] == [0, 1, 0]


def test_an_upgrade_may_leave_out_a_server_that_is_away(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    status = farm_status()
    status["members"][1]["state"] = MemberState.FAILED
    server = Server("old")
    monkeypatch.setattr(server, "status", lambda: SimpleNamespace(data=status))
    monkeypatch.setattr(Session, "client", lambda _: server)
    deb(tmp_path / "new.deb")

    with raises_variant(UPGRADE_UNHEALTHY) as caught:
        upgrade_with([tmp_path / "new.deb"])
    assert "node2 is failed" in caught.value.values["cause"]
    upgrade_with([tmp_path / "new.deb"], force=True)

    assert server.got == 1  # This one stands for node3 and node1.


def test_each_server_gets_its_kind_of_package_or_none_gets_any(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    servers = {"node2": Server("old"), "node3": Server("old", kind="deb", architecture="aarch64"), None: Server("old")}
    monkeypatch.setattr(Session, "client", lambda session: servers[session.node])
    intel, arm = (deb(tmp_path / name, architecture=name) for name in ("amd64", "arm64"))

    with raises_variant(PACKAGE_MISSING, node="node3", kind="deb", architecture="aarch64"):
        upgrade_with([intel])
    with raises_kind(SEVERAL_PACKAGES):
        upgrade_with([intel, deb(tmp_path / "other", version="3", architecture="arm64")])
    assert [server.got for server in servers.values()] == [0, 0, 0]

    upgrade_with([intel, arm])
    wanted = [hashlib.sha256(file.read_bytes()).hexdigest() for file in (intel, arm, intel)]
    assert [server.sha256 for server in servers.values()] == wanted


def test_an_overdue_backup_holds_no_upgrade_up(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    status = farm_status()
    status["problems"] = [BACKUP_OVERDUE(module="db").as_problem()]
    assert not diagnose(status, {}).is_healthy
    server = Server("old")
    monkeypatch.setattr(server, "status", lambda: SimpleNamespace(data=status))
    monkeypatch.setattr(Session, "client", lambda _: server)

    upgrade_with([deb(tmp_path / "new.deb")])

    assert server.got == 1
