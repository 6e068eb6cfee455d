# SPDX-License-Identifier: Apache-2.0
"""What would keep a module from going on on its other server is told before that server is needed."""

from __future__ import annotations

import asyncio
import os
import shutil
import socket
import subprocess
from contextlib import nullcontext
from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from farmd.base.findings.catalogue.modules import (
    DATA_NOT_MIRRORED,
    SETTINGS_INVALID,
)
from farmd.base.privacy import private
from farmd.config.module.values import ModuleConfig, ModuleMode, ModuleRule, PairConfig
from farmd.daemon.modules.standby_readiness.readiness import PairReadiness, is_known_user
from farmd.host import datafolders, systemd
from farmd.model.network.rules import Protocol
from farmd.modules.takeover.pair import ReplicaRole
from farmd.modules.templates import catalogue
from tests.raising import raises_kind


@pytest.mark.parametrize(("number", "is_known"), [(0, True), (1, True), (61200, True), (54321, False)])
def test_an_owner_has_an_account_or_a_number_that_systemd_lends(number, is_known) -> None:
    assert is_known_user(number) is is_known


def test_each_server_looks_at_its_own_part(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A tablespace that was made later is missed on the primary, and a package on the secondary."""
    (tmp_path / "data").mkdir()
    (tmp_path / "space/PG_15").mkdir(parents=True)
    monkeypatch.setattr(datafolders, "_NO_DATA", ())
    state = SimpleNamespace(load="not-found", why_not_running="is not installed", user="", main_pid=0)

    async def ask(_: str, *folders: str) -> tuple[list[str], list[str]]:
        return datafolders.outside(folders)

    monkeypatch.setattr(datafolders, "ask", ask)
    monkeypatch.setattr(systemd, "show", AsyncMock(return_value=state))
    pair = PairConfig(("node1", "node2"), (str(tmp_path / "data"),))
    config = ModuleConfig("db", Path("db"), ModuleMode.MIRROR, services=("mariadb",), pair=pair)
    mirrors: Any = SimpleNamespace(
        status=AsyncMock(return_value={"copies": {"/srv/db": os.path.realpath("/etc/passwd")}})
    )
    nodes = AsyncMock()
    told: list[str] = []

    fitness = PairReadiness(config, mirrors, nodes, "node2", lambda _, text, *__: told.append(text))

    def look(role: ReplicaRole) -> str:
        asyncio.run(fitness._check(role))
        return fitness.finding.text if fitness.finding else ""

    assert look(ReplicaRole.PRIMARY) == ""
    (tmp_path / "data/link").symlink_to("../space")
    assert look(ReplicaRole.PRIMARY) == f"module db has data in {tmp_path}/space, and node2 gets no copy of that data"
    assert look(ReplicaRole.SECONDARY) == "module db could not start on this node: mariadb is not installed"
    assert look(ReplicaRole.SECONDARY)
    state.load = "loaded"
    assert look(ReplicaRole.SECONDARY) == ""
    with socket.create_server(("127.0.0.1", 0)) as stray:
        port = stray.getsockname()[1]
        rule = ModuleRule("db", ip_address("127.0.0.1"), Protocol.TCP, range(port, port + 1))
        fitness._config = replace(config, rules=(rule,))
        assert look(ReplicaRole.SECONDARY).endswith(f": another program listens on port {port}/tcp")
    assert look(ReplicaRole.SECONDARY) == ""
    assert len(told) == 3, "nothing is told twice"


def test_a_database_that_runs_on_after_an_update_is_told(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The package stops it, farmd starts it again, and only then the new files come."""
    program = tmp_path / "postgres"
    shutil.copy("/bin/sleep", program)
    with subprocess.Popen([program, "60"]) as running:
        monkeypatch.setattr(systemd, "show", AsyncMock(return_value=SimpleNamespace(main_pid=running.pid)))
        monkeypatch.setattr(datafolders, "ask", AsyncMock(return_value=[[], []]))
        config = ModuleConfig("db", Path("db"), ModuleMode.MIRROR, services=("postgresql@15-main",))
        told: list[str] = []
        fitness = PairReadiness(config, AsyncMock(), AsyncMock(), "node2", lambda _, text, *__: told.append(text))
        asyncio.run(fitness._check(ReplicaRole.PRIMARY))
        assert told == []

        program.unlink()
        shutil.copy("/bin/sleep", program)
        asyncio.run(fitness._check(ReplicaRole.PRIMARY))
        running.kill()
    assert told == [f"still runs {program} as it was before an update"]


async def test_the_checks_go_on_after_the_mirror_has_not_answered() -> None:
    """The status of a silent agent names no replica. That ended the task, and all later warnings with it."""
    config: Any = SimpleNamespace(name="db", units=(), rules=(), services=(), pair=None, checks=())
    mirrors = AsyncMock(status=AsyncMock(return_value={}))

    checks = asyncio.create_task(
        PairReadiness(config, mirrors, AsyncMock(), "node2", Mock(), lambda: ReplicaRole.SECONDARY).run()
    )
    await asyncio.wait([checks], timeout=0.1)
    mirrors.status.assert_awaited()
    assert not checks.done()


@pytest.mark.parametrize(("made", "has_data"), [("ts/PG_15", True), ("ts/lost+found", False), ("other", False)])
def test_data_outside_of_the_mirror_are_an_error_and_keep_the_module_where_they_are(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, made: str, has_data: bool
) -> None:
    for folder in ("data", made):
        (tmp_path / folder).mkdir(parents=True)
    for link, target in {"16384": "../ts", "socket": "/run/harmless", "lock": "harmless"}.items():
        (tmp_path / "data" / link).symlink_to(target)
    monkeypatch.setattr(datafolders, "_NO_DATA", ("/run",))
    monkeypatch.setattr(datafolders, "ask", AsyncMock(side_effect=lambda _, *folders: datafolders.outside(folders)))
    pair = PairConfig(("node1", "node2"), (f"{tmp_path}/data",), works_in=f"{tmp_path}/data")
    config = ModuleConfig("db", Path("db"), ModuleMode.MIRROR, services=("postgresql@15-main",), pair=pair)
    nodes = AsyncMock(call=AsyncMock(return_value=Mock(data={"missing": ""})))
    fitness = PairReadiness(config, AsyncMock(), nodes, "node2", Mock())

    with raises_kind(DATA_NOT_MIRRORED, standby="node2") if has_data else nullcontext():
        asyncio.run(fitness.refuse_unfit_peer())

    assert fitness.finding is not None
    assert fitness.finding.kind.severity == "error"
    assert "harmless" not in fitness.finding.text
    step = f"change db --add-directory {tmp_path}/ts`" if has_data else "`farmctl switchover db`"
    assert step in fitness.finding.remedy

    share = PairReadiness(replace(config, pair=replace(pair, works_in="")), AsyncMock(), nodes, "node2", Mock())
    monkeypatch.setattr(share, "_outdated", AsyncMock(return_value=None))
    asyncio.run(share.refuse_unfit_peer())
    assert (share.finding and share.finding.kind.severity) == ("data-risk" if has_data else None)


def test_the_error_about_a_dropped_tablespace_stays_until_a_checkpoint(monkeypatch: pytest.MonkeyPatch) -> None:
    config = ModuleConfig("db", Path("db"), ModuleMode.MIRROR)
    fitness = PairReadiness(config, AsyncMock(), AsyncMock(), "node2", Mock())
    shown_at_checkpoints: list[bool] = []
    write = AsyncMock(side_effect=lambda: shown_at_checkpoints.append(fitness.finding is not None))
    monkeypatch.setattr("farmd.daemon.modules.services.ApplicationCheckpoint.write", write)
    for held in ([], ["/srv/ts"], ["/srv/ts"], [], []):
        monkeypatch.setattr(datafolders, "ask", AsyncMock(return_value=[held, []]))
        asyncio.run(fitness._check(ReplicaRole.PRIMARY))
    assert (shown_at_checkpoints, fitness.finding) == ([True], None)


def test_an_error_in_the_settings_is_an_error_and_refuses_a_swap(monkeypatch: pytest.MonkeyPatch) -> None:
    late = "sleep 0.3; echo 'line 9'"  # A busy database takes longer than a peer may take for an answer.
    monkeypatch.setattr("farmd.daemon.modules.standby_readiness.readiness._ASK_S", 0.2)
    monkeypatch.setattr(datafolders, "ask", AsyncMock(return_value=[[], []]))
    monkeypatch.setattr(systemd, "present", lambda: True)
    monkeypatch.setattr(systemd, "unconfined", lambda argv, *_: argv)
    monkeypatch.setattr(catalogue, "validation_script", Mock(side_effect=[late, "echo away >&2; exit 2"]))
    nodes = AsyncMock(call=AsyncMock(return_value=Mock(data={"missing": ""})))
    fitness = PairReadiness(ModuleConfig("db", Path("db"), ModuleMode.MIRROR), AsyncMock(), nodes, "node2", Mock())

    with raises_kind(SETTINGS_INVALID, mistakes=private("line 9")):
        asyncio.run(fitness.refuse_unfit_peer())
    assert (fitness.finding and fitness.finding.kind.severity) == "error"

    asyncio.run(fitness.refuse_unfit_peer())
    assert fitness.finding is None, "a database that does not answer may move"
