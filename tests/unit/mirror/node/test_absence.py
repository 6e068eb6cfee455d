# SPDX-License-Identifier: Apache-2.0
"""A starting agent finds what programs wrote after the last stop, and takes nothing else for such a write."""

from __future__ import annotations

import os
import time
from pathlib import Path
from unittest.mock import MagicMock

import pytest

from farmd.base.clock import boot_ns
from farmd.base.findings.catalogue.roles import REPLICA_STALE
from farmd.config.mirror.reader import Directory, MirrorConfig
from farmd.mirror.datapath.flag_file import FlagFile
from farmd.mirror.datapath.guard_mounts import BYPASSED, backing
from farmd.mirror.datapath.replica_state import MUST_COMPARE_ALL
from farmd.mirror.node.calls import AgentCalls
from farmd.mirror.node.local.absence import flag_writes_since_stop, record_stop_time

CONFIG = MirrorConfig("m", "00" * 16, 1, (Directory("/srv/db"),), "192.0.2.1:7800", "192.0.2.2:7800")
HOUR_NS = 3600 * 10**9


@pytest.fixture(autouse=True)
def _no_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("farmd.mirror.datapath.mount_places.ALL_MOUNTS", tmp_path / "run")


@pytest.mark.parametrize("case", ["write", "chmod", "power cut", "clock set back"])
def test_only_a_write_after_an_orderly_stop_raises_the_alarm(tmp_path: Path, case: str) -> None:
    table = backing(tmp_path, CONFIG.directories[0]) / "base/table"
    table.parent.mkdir(parents=True)
    table.touch()
    table.with_name("dated ahead").touch()
    os.utime(table.with_name("dated ahead"), ns=(0, time.time_ns() + HOUR_NS))
    FlagFile(tmp_path / MUST_COMPARE_ALL).set()
    record_stop_time(tmp_path, time.time_ns() - boot_ns() + HOUR_NS * (case == "clock set back"))
    if case == "power cut":  # An agent starts, writes, and never stops.
        flag_writes_since_stop(CONFIG, tmp_path)
    stopped_ns = time.time_ns()
    while table.stat().st_ctime_ns <= stopped_ns:  # File times are coarse.
        if case == "chmod":
            table.chmod(0o600)
        else:
            table.write_text("commit")

    flag_writes_since_stop(CONFIG, tmp_path)

    assert FlagFile(tmp_path / BYPASSED).detail == (b"/srv/db" if case == "write" else b"")


def test_the_first_stop_needs_no_room_on_the_disk(tmp_path: Path) -> None:
    flag_writes_since_stop(CONFIG, tmp_path)
    (file,) = tmp_path.iterdir()
    reserved = file.stat()

    record_stop_time(tmp_path, 0)

    assert FlagFile(file).is_set
    assert (file.stat().st_ino, file.stat().st_size) == (reserved.st_ino, reserved.st_size)


async def test_the_refusal_of_a_stale_replica_says_how_old_it_is(tmp_path: Path) -> None:
    (place := backing(tmp_path, CONFIG.directories[0]) / "base").mkdir(parents=True)
    for at_s in (3600, 7200):
        (place / str(at_s)).touch()
        os.utime(place / str(at_s), (0, at_s))
    calls = AgentCalls(MagicMock(config=CONFIG, folder=tmp_path))
    refusal = REPLICA_STALE.error(generation="1", registered="2", holder=2, remedy="Promote it", accept="stale")
    told = await calls._with_last_write(refusal)
    assert "last written at about 1970-01-01T02:00:00" in told.cause
    assert (told.next_step, told.accept) == (refusal.next_step, "stale")
