# SPDX-License-Identifier: Apache-2.0
"""What farmd's processes still do, and do not conclude, when they get no descriptors or threads."""

import asyncio
import errno
import os
import socket
import time
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

from farmd.base import service_manager
from farmd.base.errors import KernelError
from farmd.base.lack import is_lack
from farmd.base.threads import reserve_threads
from farmd.daemon.modules.job_freezer import JobFreezer
from farmd.daemon.modules.shortage import ShortageMonitor
from farmd.host import cgroups, command, systemd
from farmd.mirror.datapath.flag_file import FlagFile
from farmd.modules.checks.probe import CheckFailed
from farmd.modules.checks.service import ServiceCheck
from farmd.modules.memory import MemoryFile
from farmd.modules.shortage import Shortage
from farmd.registers.voter_disk import ALONE, VoterDisk
from tests.support.run_out import no_descriptors, no_threads


@pytest.mark.parametrize(
    ("tries", "is_short", "is_lasting"),
    [
        ("x", True, False),
        ("xxxx", True, True),
        ("x.x.x", True, True),
        ("xxxx...", False, False),
        ("x...x", True, False),
    ],
)
def test_a_shortage_lasts_through_single_good_tries(tries, is_short, is_lasting):
    shortage = Shortage()

    for second, outcome in enumerate(tries):
        shortage.record_try(second, "processes" if outcome == "x" else "")

    assert (bool(shortage.lacking), shortage.is_lasting) == (is_short, is_lasting)


async def test_restarts_are_held_during_a_shortage_and_hurried_after_it(monkeypatch):
    supervisor = MagicMock(config=Mock(has_one_owner=False))
    held = supervisor.planned_restart.return_value
    monitor = ShortageMonitor([supervisor], Mock())

    with no_descriptors():
        await monitor.step()
    assert (held.__enter__.call_count, held.__exit__.call_count, supervisor.end_pause.call_count) == (1, 0, 0)
    monkeypatch.setattr("farmd.daemon.modules.shortage.time", Mock(monotonic=lambda: time.monotonic() + 10))
    await monitor.step()

    assert [call.call_count for call in (held.__exit__, supervisor.end_pause, supervisor.workers.retry_now)] == [1] * 3


async def test_work_for_threads_is_done_once_although_no_thread_starts():
    reserve_threads()
    done = []

    def work(number):
        time.sleep(0.01)  # So that the pool wants to grow.
        done.append(number)
        return 1 / number

    with no_threads():
        results = await asyncio.gather(*(asyncio.to_thread(work, n) for n in range(20)), return_exceptions=True)

    assert sorted(done) == list(range(20))
    assert (type(results[0]), results[1:3]) == (ZeroDivisionError, [1, 0.5])


def test_the_watchdog_is_fed_without_descriptors(monkeypatch):
    monkeypatch.setenv("NOTIFY_SOCKET", f"@farmd-test-{os.getpid()}")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(f"\0farmd-test-{os.getpid()}")
        service_manager.notify_systemd("first")
        with no_descriptors():
            service_manager.notify_systemd("second")

        assert [manager.recv(10, socket.MSG_DONTWAIT) for _ in range(2)] == [b"first", b"second"]


def test_a_lack_of_descriptors_sets_no_flag_and_empties_no_register(tmp_path):
    flag = FlagFile(tmp_path / "untrusted")
    flag.reserve()
    (tmp_path / "cells").mkdir()

    with no_descriptors():
        for read in (lambda: flag.is_set, VoterDisk(tmp_path, ALONE).raise_ballots):
            with pytest.raises(OSError, match=os.strerror(errno.EMFILE)):
                read()


def test_a_job_that_could_not_be_killed_is_still_to_be_killed(tmp_path):
    freezer = JobFreezer()
    freezer.follow([tmp_path])

    with no_descriptors():
        freezer.set_frozen(True)
        freezer.kill()
    assert freezer.is_frozen
    freezer.kill()

    assert (freezer.is_frozen, (tmp_path / "cgroup.kill").read_text()) == (False, "1")


def test_a_state_that_could_not_be_saved_is_saved_later(tmp_path):
    complaints, machine = [], Mock(wanted=True, busy=None, failure="", makes_way=False)
    machine.loops.ages_s.return_value = []
    file = MemoryFile(tmp_path, complaints.append)
    assert not file.is_of_this_boot

    with no_descriptors():
        for _ in range(2):
            file.follow(machine, (), "")
            file.close()
    file.follow(machine, (), "")
    file.close()

    assert (len(complaints), MemoryFile(tmp_path, print).now.wanted) == (1, True)


@pytest.fixture
def no_systemctl(monkeypatch):
    def refuse():
        monkeypatch.setattr(command, "run_async", AsyncMock(side_effect=OSError(errno.EAGAIN, "no process")))

    monkeypatch.setattr(systemd, "present", lambda: True)
    return refuse


async def test_a_service_is_killed_by_its_control_group_and_no_namesake_in_a_container(
    tmp_path, monkeypatch, no_systemctl
):
    own = tmp_path / "system.slice/system-db.slice/db@main.service"
    namesake = tmp_path / "system.slice/container.scope/other.service"
    for folder in (own, namesake):
        folder.mkdir(parents=True)
    monkeypatch.setattr(cgroups, "mount", lambda: tmp_path)
    monkeypatch.setattr(cgroups, "group_of", lambda _: "/init.scope")
    no_systemctl()

    await systemd.kill("db@main")
    with pytest.raises(KernelError):
        await systemd.kill("other")

    assert list(tmp_path.rglob("cgroup.kill")) == [own / "cgroup.kill"]


async def test_a_service_whose_process_has_ended_fails_its_check_without_systemctl(monkeypatch, no_systemctl):
    check = ServiceCheck("db")
    main = await asyncio.create_subprocess_exec("sleep", "60")
    try:
        with monkeypatch.context() as working:
            state = systemd.UnitState("loaded", "active", "running", main.pid, "success", 0, 0)
            working.setattr(systemd, "show", AsyncMock(return_value=state))
            await check.poll()
        no_systemctl()
        await check.poll()
    finally:
        main.kill()
        await main.wait()

    with pytest.raises(CheckFailed) as failure:
        await check.poll()

    assert not is_lack(failure.value)
