# SPDX-License-Identifier: Apache-2.0
"""Real processes that are busy, and ones that the kernel does not let run."""

import asyncio
import os
import signal
import sys
from contextlib import asynccontextmanager

import pytest

from farmd.host.cgroups import ControlGroup
from farmd.host.processes import state_of
from farmd.host.stalls import stalled_groups
from tests.unit.waiting import until

pytestmark = pytest.mark.root

GROUP = ControlGroup(f"test-stalls-{os.getpid()}")
PATH = f"/farmd/{GROUP.name}"


@asynccontextmanager
async def service(program):
    GROUP.make()
    command = GROUP.command([sys.executable, "-c", f"import os, time; print(flush=True)\n{program}"])
    process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
    try:
        await process.stdout.readline()
        yield process
    finally:
        await GROUP.kill()
        await process.wait()
        GROUP.path.rmdir()


@pytest.mark.parametrize("work", ["time.sleep(600)", "while True: pass"])
async def test_a_busy_service_is_stalled_only_while_it_is_stopped_or_frozen(work):
    async with service(work) as process:
        assert stalled_groups([PATH]) == []
        process.send_signal(signal.SIGSTOP)
        await until(lambda: stalled_groups([PATH]) == [PATH])
        process.send_signal(signal.SIGCONT)
        await until(lambda: stalled_groups([PATH]) == [])
        (GROUP.path / "cgroup.freeze").write_text("1")
        await until(lambda: stalled_groups([PATH]) == [PATH])


async def test_a_service_in_a_lasting_uninterruptible_wait_is_stalled(tmp_path):
    os.mkfifo(pipe := tmp_path / "pipe")
    # The parent waits uninterruptibly until its child executes, and the child waits for a writer.
    spawn = f"os.posix_spawn('/bin/true', ['true'], {{}}, file_actions=[(os.POSIX_SPAWN_OPEN, 0, '{pipe}', 0, 0)])"
    async with service(spawn) as process:
        await until(lambda: state_of(process.pid) == "D")
        assert stalled_groups([PATH]) == [PATH]
