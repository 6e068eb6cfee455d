# SPDX-License-Identifier: Apache-2.0
"""A program whose pipes outlive it, as those of a transient unit do."""

from __future__ import annotations

import subprocess
import sys
import time

import pytest

from farmd.base import programs
from farmd.host import command

STOPPED_MEANWHILE = """\
import asyncio, gc
from farmd.host import command

async def main():
    task = asyncio.create_task(command.run(["sh", "-c", "sleep 5 &"], ""))
    await asyncio.sleep(0.5)
    task.cancel()

asyncio.run(main())
gc.collect()
"""


def test_a_process_that_ends_while_it_waits_for_a_program_writes_no_traceback() -> None:
    ended = subprocess.run([sys.executable, "-c", STOPPED_MEANWHILE], capture_output=True, text=True, check=True)
    assert ended.stderr == ""


async def test_the_time_limit_holds_although_the_pipes_stay_open() -> None:
    began_s = time.monotonic()
    with pytest.raises(TimeoutError):
        await command.run(["sh", "-c", "sleep 10 & wait"], "", 0.5)
    assert time.monotonic() - began_s < 8


async def test_only_the_end_of_too_much_output_is_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(programs, "_MOST_BYTES", 5)
    end = await command.run(["sh", "-c", "seq 1000; seq 2000 >&2; exit 3"], "")
    assert end == command.CommandEnd(3, "1000\n", "2000\n")
