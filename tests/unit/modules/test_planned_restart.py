# SPDX-License-Identifier: Apache-2.0
"""A service that is restarted or stopped on purpose gets its own time to finish its job."""

import asyncio
from dataclasses import replace

import pytest

from farmd.daemon.modules.status import data_of
from farmd.host import systemd
from farmd.modules.planned_restart import restart_unit, supervisors_of
from tests.support.modules.supervisor import Units, end, rest, supervisor_maker
from tests.unit.waiting import until

make = pytest.fixture(supervisor_maker, name="make")


async def test_checks_that_fail_during_a_planned_restart_kill_nothing_and_count_again_afterwards(make, monkeypatch):
    units, job_ends, stops = Units(monkeypatch), asyncio.Event(), []

    async def restart(unit):
        units.running.discard(unit)
        await job_ends.wait()
        units.running.add(unit)

    async def stop(unit, timeout_s):
        stops.append(unit)

    monkeypatch.setattr(systemd, "restart", restart)
    monkeypatch.setattr(systemd, "stop", stop)
    supervisor = make('services = ["worker.service"]')
    await supervisor.begin()
    await until(lambda: supervisor.serving)
    (check,) = supervisor.checks.deciding()

    restarting = asyncio.create_task(restart_unit("worker.service", supervisors_of("worker", [supervisor])))
    await until(lambda: not units.running)
    for _ in range(5):
        await supervisor.checks.poll_now(check)
    assert (supervisor.checks.states()[check], supervisor.serving, stops) == ("down", False, [])

    job_ends.set()
    assert await restarting
    await until(lambda: supervisor.serving)
    assert (data_of(supervisor, [])["restarts"], stops) == (0, [])

    units.running.clear()
    while not stops:
        await supervisor.checks.poll_now(check)
        await asyncio.sleep(0)
    await end(supervisor)


async def test_a_service_whose_module_does_not_run_here_stays_stopped(make, monkeypatch):
    units = Units(monkeypatch)
    monkeypatch.setattr(systemd, "restart", units.start)
    supervisor = make('services = ["worker"]')
    await supervisor.begin()
    supervisor.command("stop")

    assert not await restart_unit("worker", [supervisor])
    assert not units.running
    await end(supervisor)


@pytest.mark.parametrize(("shown", "waited_s"), [("1h 30min 2.500s", 5407.5), ("1min 30s", 300), ("infinity", 300)])
async def test_a_planned_stop_waits_for_the_units_own_time(make, monkeypatch, shown, waited_s):
    real_show, units, stops = systemd.show, Units(monkeypatch), []

    async def systemctl(*_):
        return f"TimeoutStopUSec={shown}\n"

    async def show(unit):
        return replace(await units.show(unit), stop_s=(await real_show(unit)).stop_s)

    async def stop(unit, timeout_s):
        stops.append((timeout_s, data_of(supervisor, [])["stopping"]))

    for name, function in {"_systemctl": systemctl, "show": show, "stop": stop}.items():
        monkeypatch.setattr(systemd, name, function)
    supervisor = make('services = ["worker"]')
    await supervisor.begin()
    await rest(supervisor)
    supervisor.command("stop")
    await end(supervisor)

    assert stops == [(waited_s, True)]
    assert not data_of(supervisor, [])["stopping"]
