# SPDX-License-Identifier: Apache-2.0
"""The clients of the tests on whole servers see the loss of one acknowledged write, and raise no false alarm."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from tests.servers.counting import Told
from tests.support.servers.ready_mirrors import ASKS, asks_for_a_black_out


def is_alarm(folder: Path, lines: list[str]) -> bool:
    told = Told("application", folder / "ledger")
    told.ledger.write_text("".join(f"0 {line}\n" for line in lines))
    assert len(told.lines()) == len(lines)
    return bool(told.wrong())


def heard(ask: str, page: str) -> str:
    """What a container's client notes when it gets this page."""
    script = f"curl() {{ echo {page}; }}; export -f curl; {ask}"
    return subprocess.check_output(["bash", "-c", script], env={"PATH": os.defpath}, text=True).strip()


@pytest.mark.parametrize(("page", "is_lost"), [("20 3", False), ("21 20", False), ("19 3", True), ("20 19", True)])
def test_a_container_must_keep_its_last_rename_in_a_failover(tmp_path: Path, page: str, is_lost: bool) -> None:
    assert is_alarm(tmp_path, [heard(ASKS["store"], each) for each in ("20 3", page)]) == is_lost


@pytest.mark.parametrize(("page", "is_lost"), [("19 3", False), ("20 19", False), ("18 3", True), ("25 18", True)])
def test_a_container_may_lose_only_its_last_rename_in_a_black_out(tmp_path: Path, page: str, is_lost: bool) -> None:
    ask = asks_for_a_black_out()["store"]
    assert is_alarm(tmp_path, [heard(ask, each) for each in ("20 3", page)]) == is_lost


@pytest.mark.parametrize(("line", "is_lost"), [("20 19", False), ("19 18", True)])
def test_a_database_that_tells_a_number_twice_has_lost_a_commit(tmp_path: Path, line: str, is_lost: bool) -> None:
    assert is_alarm(tmp_path, ["19 18", line]) == is_lost
