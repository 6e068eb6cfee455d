# SPDX-License-Identifier: Apache-2.0
"""What the primary says of an application's files, listeners and settings."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from ipaddress import ip_address
from pathlib import Path
from subprocess import PIPE
from unittest.mock import AsyncMock, Mock

import pytest

from farmd.config.module.values import ModuleConfig, ModuleMode, ModuleRule, PairConfig
from farmd.daemon.modules.standby_readiness.footprint import (
    FootprintMonitor,
    WrittenFiles,
    foreign_groups,
    installation_differences,
    unmirrored_finding,
)
from farmd.host import cgroups, systemd, writes
from farmd.host.cgroups import ControlGroup
from farmd.model.network.rules import Protocol
from farmd.modules.kinds.choosing import workload_of
from tests.support.host.cgroups import remove_group


def test_the_remedy_mirrors_the_outermost_folders_and_never_a_shared_one() -> None:
    files = ["/srv/a b/wal/2", "/srv/a b/1", "/etc/shop.conf", "/var/lib/shop/state"]

    found = unmirrored_finding(files, ["/var/lib/shop/data"], module="shop", standby="node2")

    assert found.values["options"] == "--add-directory '/srv/a b'"
    assert found.values["local"] == ['"/etc/shop.conf"', '"/srv/a b"', '"/var/lib/shop/state"']


def test_the_remedy_names_a_tablespace_whole() -> None:
    files = ["/srv/ts/PG_15/5/16388", "/srv/ts/PG_15/7/16400"]

    found = unmirrored_finding(files, ["/var/lib/postgresql/15/main"], ["/srv/ts"], module="db", standby="node2")

    assert found.values["options"] == "--add-directory /srv/ts"


def test_a_listener_is_foreign_unless_it_is_the_modules_or_a_proxy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cgroups, "mount", lambda: tmp_path)
    names = ("system.slice/db.service/worker", "system.slice/docker.service", "init.scope", "system.slice/new.service")
    for name in names:
        (tmp_path / name).mkdir(parents=True)
    ids = [(tmp_path / name).stat().st_ino for name in names]

    assert foreign_groups([0, *ids], ["/system.slice/db.service"]) == {ids[-1]: "new.service"}


def test_other_settings_are_an_error_and_another_version_is_a_warning() -> None:
    ours = {"settings": {"/etc/a": "1", "/etc/b": "2"}, "package_settings": {}, "packages": {"db": "1", "db-next": "2"}}
    theirs = {"settings": {"/etc/a": "1", "/etc/c": "3"}, "package_settings": {}, "packages": {"db": "2"}}

    settings, version = installation_differences(ours, theirs, "db", "node1", "node2")

    assert (settings.kind.severity, settings.values["files"]) == ("error", ["/etc/b", "/etc/c"])
    assert (version.kind.severity, version.values["packages"]) == ("warning", ["db"])
    assert installation_differences(ours, ours, "db", "node1", "node2") == []


@pytest.mark.root
def test_a_real_socket_of_another_control_group_at_the_modules_port_is_an_error(tmp_path: Path, monkeypatch) -> None:
    own, other = (ControlGroup(f"test-{name}-{os.getpid()}") for name in ("own", "other"))
    listen = "import socket; s = socket.create_server(('127.0.0.1', 0)); print(s.getsockname()[1], flush=True); input()"
    monkeypatch.setattr(systemd, "show", AsyncMock(return_value=Mock(cgroup="")))
    monkeypatch.setattr(writes, "ask_open_files", AsyncMock(return_value=[]))
    monkeypatch.setattr(WrittenFiles, "watch", Mock())

    def codes(group: ControlGroup) -> list[str]:
        group.make()
        with subprocess.Popen(group.command([sys.executable, "-c", listen]), stdin=PIPE, stdout=PIPE) as server:
            port = int(server.stdout.readline())
            rule = ModuleRule("db", ip_address("127.0.0.1"), Protocol.TCP, range(port, port + 1))
            pair = PairConfig(("node1", "node2"), ("/srv/db",))
            config = ModuleConfig("db", tmp_path, ModuleMode.MIRROR, ("db",), rules=(rule,), pair=pair)
            supervisor = Mock(config=config, first_mark=tmp_path / "first", scripts=Mock(group=own))
            supervisor.workload = workload_of(config)
            monitor = FootprintMonitor(supervisor, AsyncMock(), ("node1", "node2"), lambda: False, Mock())
            found = asyncio.run(monitor.errors())
            server.communicate(b"\n")
        remove_group(group)
        return [f"{one.kind.code} {one.values['program']}" for one in found]

    assert codes(own) == []
    assert codes(other) == [f"foreign-listener {other.path.name}"]


def test_a_stray_file_is_a_risk_and_one_in_a_tablespace_also_forbids_a_move():
    found = [unmirrored_finding([file], ["/srv/db"], ["/srv/ts"]) for file in ("/srv/export/t.csv", "/srv/ts/5/16415")]
    assert [one.kind.severity for one in found] == ["data-risk", "error"]
