# SPDX-License-Identifier: Apache-2.0
"""Which mirrors the doctor examines."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest

from farmd.base.errors import DaemonUnreachable
from farmd.base.findings.catalogue.engine import HEARTBEAT_PORT_CLOSED
from farmd.base.findings.catalogue.members import NO_TIEBREAKER
from farmd.base.findings.catalogue.network import HOST_CANNOT_ANSWER
from farmd.config.farm.values import ServerConfig
from farmd.config.mirror.reader import FILE, Directory, MirrorConfig, save
from farmd.daemon.runtime.events import EventLog
from farmd.interfaces.doctor import ask_farm, examine
from farmd.interfaces.doctor.farm import silent_daemon
from farmd.model.cluster.nodes import ENGINE
from tests.unit.fake_farmd import farm_status


@pytest.mark.parametrize("is_module_wanted", [True, False])
def test_a_mirror_that_never_started_counts_if_its_module_should_run(
    monkeypatch: pytest.MonkeyPatch, *, is_module_wanted: bool
) -> None:
    mirror = {"name": "db", "role": "stopped", "wanted": False, "serving": False, "in_sync": False, "why": "it is off"}
    client = Mock()
    client.status().data = {"mirrors": [mirror], "modules": [{"name": "db", "wanted": is_module_wanted}]}
    monkeypatch.setattr(ask_farm, "Client", lambda *_: client)

    found = list(examine.daemon_and_mirrors(ServerConfig("node1", Path("api.sock"), Path()), is_in_farm=True))

    assert ["mirror db: it is off" in str(each) for each in found] == [True] * is_module_wanted


@pytest.mark.parametrize(
    ("is_in_farm", "has_run", "has_mirror", "expected"),
    [
        (False, True, False, []),
        (True, False, False, ["warn farmd has not been started"]),
        (True, True, False, ["fail farmd does not answer"]),
        (False, True, True, ["fail farmd does not answer", "warn mirror db was not checked"]),
    ],
)
def test_a_farmd_that_is_needed_and_does_not_run_is_a_finding(
    tmp_path: Path, expected: list[str], *, is_in_farm: bool, has_run: bool, has_mirror: bool
) -> None:
    if has_run:
        EventLog(tmp_path).close()
    if has_mirror:
        (tmp_path / "mirrors/db").mkdir(parents=True)
        (tmp_path / "mirrors/db/mirror.toml").touch()

    found = examine.daemon_and_mirrors(ServerConfig("node1", tmp_path / "api.sock", tmp_path), is_in_farm=is_in_farm)

    for finding, begin in zip(found, expected, strict=True):
        assert f"{finding.level} {finding.text}".startswith(begin)


def test_a_typo_in_the_file_of_a_running_mirror_is_a_warning(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    mirror = {"name": "db", "role": "primary", "wanted": True, "serving": True, "in_sync": True}
    monkeypatch.setattr(ask_farm, "mirrors", lambda _: [mirror])
    server, file = ServerConfig("node1", tmp_path / "api.sock", tmp_path), tmp_path / "mirrors/db" / FILE
    save(file.parent, MirrorConfig("db", "0" * 32, 1, (Directory("/srv"),), "192.0.2.1:7800", "192.0.2.2:7800"))
    assert len(list(examine.daemon_and_mirrors(server, is_in_farm=True))) == 1

    file.write_text(file.read_text().replace("listen =", "listne ="))

    _, found = examine.daemon_and_mirrors(server, is_in_farm=True)
    assert f"{found.level} {found.text}".startswith(f"warn mirror db would not start again: {file}:")


def test_nobody_is_told_to_start_a_farmd_that_only_lacks_its_engine() -> None:
    found = silent_daemon(DaemonUnreachable(ENGINE, "it does not run", "Look again in a few seconds"), has_run=True)
    assert found.fix.startswith("Look again")


def test_an_error_that_only_farmd_sees_fails_the_doctor(monkeypatch: pytest.MonkeyPatch) -> None:
    client = Mock()
    findings = (
        HOST_CANNOT_ANSWER(cause="there is no route", remedy="Add one"),
        HEARTBEAT_PORT_CLOSED(),
        NO_TIEBREAKER(),
    )
    client.status().data = farm_status() | {"problems": [one.as_problem() for one in findings]}
    client.other_statuses.return_value = {}
    monkeypatch.setattr(ask_farm, "Client", lambda *_: client)

    found = examine.of_cluster(ServerConfig("node1", Path("api.sock"), Path()), has_failed=False)

    assert [(one.level, one.code) for one in found] == [
        ("warn", "service-at-risk"),
        ("fail", "host-cannot-answer"),
        ("warn", "no-tiebreaker"),
    ]
