# SPDX-License-Identifier: Apache-2.0
"""Every ready module becomes a module.toml that farmd reads, also of applications that cannot be had here."""

from __future__ import annotations

import asyncio
import errno
import os
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path
from subprocess import PIPE
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, MagicMock
from urllib.parse import urlsplit

import pytest

from farmd.base.errors import Refused
from farmd.base.findings.catalogue.files import (
    DATA_NOT_FOUND,
    LISTENS_ON_LOOPBACK,
    PEER_WITHOUT_MIRROR,
    UNIT_HAS_PARTS,
    UNIT_NOT_RUNNING,
)
from farmd.base.findings.catalogue.operations import MODULE_HAS_OTHER_VIPS
from farmd.config.module.reader import parse_module
from farmd.control.operations.module_changes import module_add
from farmd.control.operations.module_changes.module_add import refuse_lost_vips
from farmd.daemon.modules import routes
from farmd.host import datafolders, systemd
from farmd.interfaces.cli.module import install
from farmd.interfaces.cli.session import Session
from farmd.model.module_options import ReadyOptions
from farmd.model.plans import ChangePlan, Consent
from farmd.modules.templates import catalogue
from tests.raising import raises_kind


@pytest.mark.parametrize("entry", catalogue.entries(), ids=lambda entry: entry.name)
def test_what_it_writes_is_a_module(entry: catalogue.ReadyModule, monkeypatch: pytest.MonkeyPatch) -> None:
    async def show(_: str) -> systemd.UnitState:
        return systemd.UnitState("loaded", "active", "exited", 0, "success", 0, 0)

    async def running(pattern: str) -> list[str]:
        return [pattern.replace("*", "15-main")]

    async def ask(_: str, *words: str) -> list[str]:
        return list(words)

    monkeypatch.setattr(datafolders, "ask", ask)
    monkeypatch.setattr(systemd, "show", show)
    monkeypatch.setattr(systemd, "running", running)
    monkeypatch.setattr(systemd, "properties", AsyncMock(return_value=""))
    is_mirror = entry.mode == "mirror"
    wanted = ReadyOptions(
        vip="192.0.2.100",
        service="" if entry.units else "shop",
        ports=() if entry.ports else ("8099/tcp",),
        other="node2" if is_mirror else "",
        image="1G" if entry.name == "nfs" else "",
        directories=("/srv/data",) if is_mirror else (),
    )
    text = asyncio.run(catalogue.plan(entry.name, wanted, "node3", {"other": 7800})).text
    module = parse_module(text, Path("module.toml"))
    assert module.mode == entry.mode
    ports = (
        {urlsplit("//" + one.target.split("//")[-1]).port for one in module.checks}
        if module.floating
        else {r.ports[0] for r in module.rules}
    )
    assert ports == {int(port.split("/")[0]) for port in entry.ports or ("8099/tcp",)}
    assert [str(vip) for vip in module.vips] == ["192.0.2.100"]
    assert (module.pair is not None) == is_mirror
    if module.pair is not None:
        assert (module.pair.nodes, module.pair.port) == (("node2", "node3"), 7801)
        taken = {module.services[0]: 7805}
        assert "mirror_port = 7805" in asyncio.run(catalogue.plan(entry.name, wanted, "node3", taken)).text


def test_a_database_that_answers_its_own_server_only_is_opened_or_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    """1. Its check asks at the VIP, where nobody answers. 2. It would be stopped for good on both servers."""
    group = SimpleNamespace(cgroup=7, address=ip_address("127.0.0.1"), port=5433, protocol="tcp")
    monkeypatch.setattr(catalogue, "listeners", lambda *_: [group])
    monkeypatch.setattr(catalogue, "paths_by_id", lambda _: {7})
    state = systemd.UnitState("loaded", "active", "running", 0, "success", 0, 0)
    entries = {entry.name: entry for entry in catalogue.entries()}

    def ports(name: str, unit: str) -> tuple[str, ...]:
        return catalogue._choose_ports(replace(entries[name], only=()), unit, state, ReadyOptions(), [])

    assert ports("postgresql", "postgresql@15-main") == ("5433/tcp",)
    assert ports("mariadb", "mariadb") == ("5433/tcp",)
    for name in ("firebird", "postgresql"):
        with raises_kind(LISTENS_ON_LOOPBACK):
            ports(name, name)


def test_mysql_on_loopback_is_refused_if_its_unit_takes_no_options(monkeypatch: pytest.MonkeyPatch) -> None:
    places = {3306: "127.0.0.1", 33060: "::"}
    found = [SimpleNamespace(cgroup=7, address=ip_address(places[port]), port=port, protocol="tcp") for port in places]
    monkeypatch.setattr(catalogue, "listeners", lambda *_: found)
    monkeypatch.setattr(catalogue, "paths_by_id", lambda _: {7})
    monkeypatch.setattr(datafolders, "ask", AsyncMock(return_value=["/srv/data"]))
    wanted = ReadyOptions("192.0.2.100", "mysql", (), "node2", ("/srv/data",))

    systemd_says(monkeypatch, ExecStart="{ argv[]=/usr/sbin/mysqld }")
    with raises_kind(LISTENS_ON_LOOPBACK):
        asyncio.run(catalogue.plan("mariadb", wanted, "node1", {}))
    systemd_says(monkeypatch, ExecStart="{ argv[]=/usr/sbin/mysqld $MYSQLD_OPTS }")
    text = asyncio.run(catalogue.plan("mariadb", wanted, "node1", {})).text
    assert [rule.ports[0] for rule in parse_module(text, Path("module.toml")).rules] == [3306, 33060]
    assert "--bind-address=*" in text


def test_a_stopped_database_is_named_as_it_can_be_started(monkeypatch: pytest.MonkeyPatch) -> None:
    state = systemd.UnitState("loaded", "inactive", "dead", 0, "success", 0, 0)
    monkeypatch.setattr(systemd, "show", AsyncMock(return_value=state))
    found = {"running": [], "inactive,failed": ["postgresql@15-main"]}
    monkeypatch.setattr(systemd, "running", AsyncMock(side_effect=lambda _, state="running": found[state]))
    wanted = ReadyOptions(vip="192.0.2.100", other="node2")
    with raises_kind(UNIT_NOT_RUNNING, unit="postgresql@15-main"):
        asyncio.run(catalogue.plan("postgresql", wanted, "node3", {}))


@pytest.mark.parametrize(("service", "named"), [("", "UNIT"), ("shop", "shop")])
def test_a_container_with_a_second_server_is_sent_to_the_mirror(service: str, named: str) -> None:
    wanted = ReadyOptions(vip="192.0.2.100", service=service, other="node2")
    with raises_kind(PEER_WITHOUT_MIRROR, unit=named, other="node2", vip="192.0.2.100"):
        asyncio.run(catalogue.plan("container", wanted, "node1", {}))


def test_a_second_site_takes_no_vip_from_the_first() -> None:
    modules: Any = [{"name": "nginx", "vips": ["192.0.2.100"]}]
    refuse_lost_vips(modules, "nginx", "192.0.2.100")
    refuse_lost_vips(modules, "shop", "192.0.2.101")
    with raises_kind(MODULE_HAS_OTHER_VIPS, lost=["192.0.2.100"]):
        refuse_lost_vips(modules, "nginx", "192.0.2.101")


def systemd_says(monkeypatch: pytest.MonkeyPatch, **values: object) -> None:
    """Of any unit; `systemctl show` gives only what it is asked for."""

    async def systemctl(_: str, asked: str, *__: str) -> str:
        known = {"LoadState": "loaded", "ActiveState": "active"} | values
        return "".join(f"{name}={known[name]}\n" for name in asked.partition("=")[2].split(",") if name in known)

    monkeypatch.setattr(systemd, "_systemctl", systemctl)


@pytest.mark.parametrize(
    ("name", "unit", "kind", "wait"),
    [
        ("mariadb", "mariadb", "notify", "about 3.1 s, of which its start takes 2.4 s."),
        ("postgresql", "postgresql@15-main", "forking", "about 0.9 s, of which its start takes 0.3 s."),
        ("postgresql", "postgresql-16", "notify", "about 3.1 s, of which its start takes 2.4 s."),
        ("mirror", "shop", "simple", "about 0.7 s and then for its start, whose length farmd does not know."),
    ],
)
def test_add_says_how_long_clients_will_wait_and_what_it_sets(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], name: str, unit: str, kind: str, wait: str
) -> None:
    """farmd replaces Debian's start of PostgreSQL, and only that."""
    times = {"InactiveExitTimestampMonotonic": 1_000_000, "ActiveEnterTimestampMonotonic": 3_420_000}
    systemd_says(monkeypatch, Type=kind, **times)
    monkeypatch.setattr(datafolders, "ask", AsyncMock(return_value=["/srv/data"]))
    wanted = ReadyOptions("192.0.2.100", unit, ("9/udp",), "node2", ("/srv/data",))
    plan = asyncio.run(catalogue.plan(name, wanted, "node1", {}))
    data: Any = {"text": plan.text, "notes": plan.notes, "starts_in_seconds": plan.start_s}

    session, change = Session(Path()), ChangePlan("Add it", ())
    session.follow(module_add.propose(session, change, data["text"], module_add._notes(data, wanted)))

    said = " ".join(capsys.readouterr().err.split())
    assert f"clients wait {wait} Its recovery from the crash comes on top" in said
    for setting in ("checkpoint_timeout=1min", "recovery_init_sync_method=syncfs"):
        assert (setting in plan.text, setting.replace("=", " = ") in said) == ("@" in unit, "@" in unit)


@pytest.mark.parametrize("enabled", ["postgresql.service", "postgresql@15-main", "multi-user.target"])
def test_add_says_how_the_application_is_taken_out_of_the_boot(monkeypatch: pytest.MonkeyPatch, enabled: str) -> None:
    """Debian's postgresql.service starts all clusters, so `systemctl disable` of a cluster changes nothing."""

    async def systemctl(_: str, asked: str, *more: str) -> str:
        state = "enabled" if more[-1] == enabled else "enabled-runtime"
        known = {"WantedBy": "multi-user.target postgresql.service", "UnitFileState": state}
        return known.get(asked.partition("=")[2], "LoadState=loaded\nActiveState=active") + "\n"

    monkeypatch.setattr(systemd, "_systemctl", systemctl)
    monkeypatch.setattr(datafolders, "ask", AsyncMock(return_value=["/srv/data"]))
    wanted = ReadyOptions("192.0.2.100", "postgresql@15-main", ("9/udp",), "node2", ("/srv/data",))
    notes = asyncio.run(catalogue.plan("postgresql", wanted, "node1", {})).notes
    said = [note.partition(":")[0] for note in notes if "disables" in note]
    assert said == [f"farmd disables {enabled.removesuffix('.service')} on node1 and node2"] * ("sql" in enabled)


STAND_IN = "import sys; files = [open(name, 'w') for name in sys.stdin.readline().split()]; print(flush=True); input()"
K3S, ORACLE = "/var/lib/rancher/k3s", "/opt/oracle"


@pytest.fixture
def root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A folder that is `/` for the catalogue, and for the search for data."""

    def below(paths: Sequence[str]) -> tuple[str, ...]:
        return tuple(f"{tmp_path}{path}" for path in paths)

    async def ask(verb: str, *words: str) -> list[str]:
        return datafolders.find(int(words[0]), words[1:]) if verb == "find" else datafolders.linked(words)

    entries = [replace(one, usual=below(one.usual), also=below(one.also)) for one in catalogue.entries()]
    monkeypatch.setattr(catalogue, "entries", lambda: entries)
    monkeypatch.setattr(datafolders, "_NO_DATA", below(datafolders._NO_DATA))
    monkeypatch.setattr(datafolders, "_processes", lambda pid: [str(pid)])
    monkeypatch.setattr(datafolders, "ask", ask)
    return tmp_path


def directories_of(root: Path, name: str, service: str = "", *given: str) -> list[str]:
    """What the module replicates that `module add` would write."""
    wanted = ReadyOptions("192.0.2.100", service, ("9/udp",), "node2", tuple(f"{root}{one}" for one in given))
    pair = parse_module(asyncio.run(catalogue.plan(name, wanted, "node1", {})).text, Path("module.toml")).pair
    assert pair is not None
    return [str(one).removeprefix(str(root)) for one in pair.directories]


@pytest.mark.parametrize(
    ("name", "written", "expected"),
    [
        ("sqlserver", ["/var/opt/mssql/data/master.mdf", "/ssd/logs/shop.ldf"], ["/var/opt/mssql", "/ssd/logs"]),
        (
            "k3s",
            [f"{K3S}/server/db/state.db", f"{K3S}/agent/containerd/io.containerd.metadata.v1.bolt/meta.db"],
            [f"{K3S}/server", "/etc/rancher", f"{K3S}/storage"],
        ),
    ],
)
def test_the_data_of_an_untried_application_are_found_where_its_makers_put_them(
    root: Path, monkeypatch: pytest.MonkeyPatch, name: str, written: list[str], expected: list[str]
) -> None:
    """A process stands in for it: it works in the first folder, which was moved to another disk, and writes files."""
    home = root / expected[0][1:]
    home.parent.mkdir(parents=True)
    (root / "large").mkdir()
    home.symlink_to(root / "large")
    for folder in (*expected, *(str(Path(file).parent) for file in written)):
        (root / folder[1:]).mkdir(parents=True, exist_ok=True)
    with subprocess.Popen([sys.executable, "-c", STAND_IN], cwd=home, stdin=PIPE, stdout=PIPE, text=True) as process:
        assert process.stdin is not None
        assert process.stdout is not None
        print(*(f"{root}{file}" for file in written), file=process.stdin, flush=True)
        process.stdout.readline()
        systemd_says(monkeypatch, MainPID=process.pid)
        assert directories_of(root, name) == expected
        process.kill()


def test_the_data_of_oracle_have_to_be_named_and_its_settings_come_along(
    root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its unit runs a script that starts the database and ends, so the unit has no main process."""
    systemd_says(monkeypatch, MainPID=0)
    for folder in ("oradata", "dbs", "admin"):
        (root / ORACLE[1:] / folder).mkdir(parents=True)
    with raises_kind(DATA_NOT_FOUND):
        directories_of(root, "oracle", "oracle-xe-21c")
    found = directories_of(root, "oracle", "oracle-xe-21c", f"{ORACLE}/oradata")
    assert found == [f"{ORACLE}/oradata", f"{ORACLE}/dbs", f"{ORACLE}/admin"]
    assert directories_of(root, "oracle", "oracle-xe-21c", ORACLE) == [ORACLE]


@pytest.mark.parametrize(
    ("given", "expected"),
    [(["/ts"], ["/db/main", "/ts"]), (["/ts", "/db/main/", "/db/main/base"], ["/db/main", "/ts"]), (["/db"], ["/db"])],
)
def test_a_named_directory_adds_to_the_data_of_a_database(
    root: Path, monkeypatch: pytest.MonkeyPatch, given: list[str], expected: list[str]
) -> None:
    monkeypatch.setattr(datafolders, "find", lambda *_: [f"{root}/db/main"])
    systemd_says(monkeypatch, MainPID=1)
    assert directories_of(root, "postgresql", "postgresql@15-main", *given) == expected


@pytest.mark.parametrize("service", ["", "postgresql", "postgresql.service"])
def test_a_cluster_that_systemd_has_not_loaded_must_run_before_it_is_added(
    root: Path, monkeypatch: pytest.MonkeyPatch, service: str
) -> None:
    (root / "15/main").mkdir(parents=True)
    entries = [replace(one, instances=str(root)) for one in catalogue.entries() if one.instances]
    monkeypatch.setattr(catalogue, "entries", lambda: entries)
    systemd_says(monkeypatch, ActiveState="inactive")
    with raises_kind(UNIT_NOT_RUNNING, unit="postgresql@15-main"):
        directories_of(root, "postgresql", service, "/ts")


@pytest.mark.parametrize("vip", ["192.0.2.100", "2001:db8::100"])
def test_a_web_server_with_both_usual_ports_gets_a_check_for_each(vip: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def check(url: str) -> SimpleNamespace:
        answers = url in ("http://127.0.0.1:80/", "https://127.0.0.1:443/")
        return SimpleNamespace(poll=AsyncMock(side_effect=None if answers else catalogue.CheckFailed("no page")))

    monkeypatch.setattr(catalogue, "HttpCheck", check)
    state = systemd.UnitState("loaded", "active", "running", 0, "success", 0, 0)
    monkeypatch.setattr(systemd, "show", AsyncMock(return_value=state))

    text = asyncio.run(catalogue.plan("nginx", ReadyOptions(vip, ports=("80/tcp", "443/tcp")), "node1", {})).text

    assert [one.kind for one in parse_module(text, Path("module.toml")).checks] == ["service", "http", "http"]


def test_a_port_without_a_protocol_is_tcp() -> None:
    assert routes._parse_ports("8000 53/udp") == ("8000/tcp", "53/udp")


@pytest.mark.parametrize(("has", "why"), [("db", "it exists already"), ("other", "node2 does not answer")])
def test_a_refused_add_shows_no_plan(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path, has: str, why: str
) -> None:
    client, wanted = MagicMock(), ReadyOptions("192.0.2.100", other="node2")
    client.modules().data = {"modules": [{"name": has, "mode": "mirror", "vips": [wanted.vip]}]}
    client.plan_module().data = {"text": 'mode = "mirror"', "notes": ["node2 loses its files"]}
    refusal = Refused("module db", "node2 does not answer", "Bring it back")
    monkeypatch.setattr(module_add, "plan_staged", MagicMock(side_effect=refusal))
    monkeypatch.setattr(module_add, "_refuse_unprotected_data", MagicMock())
    monkeypatch.setattr(Session, "client", lambda _: client)
    monkeypatch.setattr("farmd.config.module.store.checked", MagicMock())

    monkeypatch.setattr(module_add, "is_managed", lambda _: True)
    session = Session(Path())
    new = module_add.NewModule(Path("postgresql"), wanted=wanted)

    with pytest.raises(Refused, match=why):
        session.follow(module_add._add_from_template(session, tmp_path, new, "db", MagicMock(yes=True)))
    assert tuple(capsys.readouterr()) == ("", "")


def test_a_module_that_is_replaced_needs_no_first_copy(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    folder, put_in_force = tmp_path / "modules/db", MagicMock()
    folder.mkdir(parents=True)
    text = 'mode = "mirror"\nservices = ["db"]\nnodes = ["node1", "node2"]\ndirectories = ["/srv/db"]\n'
    (folder / "module.toml").write_text(text)
    monkeypatch.setattr("farmd.config.module.store.add", MagicMock())
    monkeypatch.setattr(module_add, "put_in_force", put_in_force)

    monkeypatch.setattr("farmd.config.module.store.fit_into_cluster", MagicMock())
    monkeypatch.setattr(install, "offer_for_mirror", MagicMock())

    install.add(Session(Path(), consenter=Consent(yes=True)), folder, config=tmp_path / "farm.toml")
    assert put_in_force.call_args.args[2] == "module db is replaced: see `farmctl status db`"


def test_a_folder_is_found_below_a_dead_mount(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (dead := tmp_path / "15/main").mkdir(parents=True)

    def failing(real):
        def call(path, **more):
            if Path(path) == dead:
                raise OSError(errno.ENOTCONN, "Transport endpoint is not connected")
            return real(path, **more)

        return call

    for name in ("stat", "lstat"):
        monkeypatch.setattr(os, name, failing(getattr(os, name)))
    patterns = [f"{tmp_path}/%I", f"{tmp_path}/*/*", f"{tmp_path}/missing"]
    assert catalogue._expand_directories(patterns, "postgresql@15-main") == [str(dead)] * 2


async def test_a_unit_that_only_starts_an_instance_stands_for_it(monkeypatch):
    def state(unit):
        active = "inactive" if unit.startswith("mail@off") else "active"
        return systemd.UnitState("loaded", active, "running" if "@" in unit else "exited", 0, "success", 0, 0)

    parts = ["mail@-.service mail@off.service", "mail@a.service mail@b.service"]
    monkeypatch.setattr(systemd, "show", AsyncMock(side_effect=state))
    monkeypatch.setattr(systemd, "properties", AsyncMock(side_effect=parts))
    wanted = ReadyOptions("192.0.2.100", "mail", ("9/udp",))

    assert (await catalogue.plan("farm", wanted, "node1", {})).unit == "mail@-"
    with raises_kind(UNIT_HAS_PARTS, parts=["mail@a", "mail@b"]):
        await catalogue.plan("farm", wanted, "node1", {})
