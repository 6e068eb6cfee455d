# SPDX-License-Identifier: Apache-2.0
"""Which mirrors the doctor examines."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest

from farmd.config.farmconfig import ServerConfig
from farmd.daemon.eventlog import EventLog
from farmd.doctor import ask_farm, examine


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
