# SPDX-License-Identifier: Apache-2.0
"""Each worker of an application is restarted by itself. systemd is a stand-in here; whole servers have the real one."""

import asyncio
import errno
from collections import Counter
from unittest.mock import AsyncMock

import pytest

from farmd.base.errors import FarmError
from farmd.host import cgroups, systemd
from farmd.modules import retries, workers
from farmd.modules.check_now import check_now
from farmd.modules.checks.application import NamedPageCheck
from farmd.modules.planned_restart import restart_unit
from tests.support.modules.supervisor import Units, end, rest, supervisor_maker
from tests.unit.waiting import until

make = pytest.fixture(supervisor_maker, name="make")
WEB, MAIL, THUMBS = (f"farm-app-web@{name}" for name in ("web", "worker-mail", "worker-thumbs"))
SITE = '[site]\nhosts = ["a.test"]\nport = 20000\n[[shared]]\npath = "/srv/farm/web/release"'


class CountedUnits(Units):
    """Units in `broken` end right after their start; for those in `refused` the start fails."""

    def __init__(self, monkeypatch):
        super().__init__(monkeypatch)
        monkeypatch.setattr(systemd, "restart", self.start)
        monkeypatch.setattr("farmd.modules.checks.kinds.application_needs", lambda _: {})
        monkeypatch.setattr(NamedPageCheck, "poll", AsyncMock(return_value="answers"))
        monkeypatch.setattr(workers, "_full_disk", lambda _: "")
        monkeypatch.setattr(retries, "MOST_REST_S", 0.02)
        self.starts, self.broken, self.refused = Counter(), set(), set()

    async def start(self, unit, timeout_s=None):
        self.starts[unit] += 1
        if unit in self.refused:
            raise FarmError(unit, "it cannot be started", "Wait")
        if unit not in self.broken:
            self.running.add(unit)


@pytest.fixture
def units(monkeypatch):
    return CountedUnits(monkeypatch)


async def begun(make, *services, keys=""):
    tables = "" if "light" in keys else SITE
    supervisor = make(f'services = {list(services)}\n{keys}\n[application]\nname = "web"\n{tables}')
    await supervisor.begin()
    await until(lambda: supervisor.serving and set(supervisor.checks.states().values()) == {"up"})
    return supervisor


def break_unit(units, supervisor, unit):
    units.broken.add(unit)
    units.running.discard(unit)
    supervisor.checks.renew(next(check for check in supervisor.config.checks if check.target == unit))


def failing(supervisor):
    return [(finding.kind.code, finding.values.get("worker")) for finding in supervisor.findings()]


async def test_a_worker_that_keeps_ending_disturbs_nothing_and_comes_back(make, units, monkeypatch):
    monkeypatch.setattr(retries, "STEADY_S", 0.1)
    supervisor = await begun(make, WEB, MAIL, THUMBS)
    serving = set()
    supervisor.subscribe(lambda: serving.add(supervisor.serving))
    break_unit(units, supervisor, MAIL)
    await until(lambda: units.starts[MAIL] > 3)
    while units.starts[MAIL] < 12:
        assert failing(supervisor) == [("worker-fails", "mail")]
        await asyncio.sleep(0.002)
    units.broken.clear()
    await until(lambda: not failing(supervisor))
    assert (units.running, units.starts[WEB], units.starts[THUMBS], serving) == ({WEB, MAIL, THUMBS}, 1, 1, {True})
    await end(supervisor)


@pytest.mark.parametrize("fault", ["broken", "refused"])
async def test_a_web_process_that_does_not_start_leaves_the_workers_alone(make, units, fault):
    supervisor = await begun(make, WEB, MAIL)
    break_unit(units, supervisor, WEB)
    getattr(units, fault).add(WEB)
    await until(lambda: units.starts[WEB] > 8)
    assert (units.running, units.starts[MAIL], supervisor.serving) == ({MAIL}, 1, False)

    break_unit(units, supervisor, MAIL)
    units.broken.remove(MAIL)
    await until(lambda: MAIL in units.running)
    units.broken, units.refused = set(), set()
    await until(lambda: supervisor.serving)
    supervisor.command("restart")
    await end(supervisor)
    assert units.starts[MAIL] == 3, "a person's restart is about all units"


async def test_a_stop_ends_the_tries(make, units):
    supervisor = await begun(make, WEB, MAIL, THUMBS)
    for unit in (WEB, MAIL):
        break_unit(units, supervisor, unit)
    await until(lambda: units.starts[WEB] > 5 and supervisor.machine.rests_for)
    supervisor.command("stop")
    await rest(supervisor)
    starts = units.starts.copy()
    await asyncio.sleep(10 * retries.MOST_REST_S)
    assert (units.running, units.starts, failing(supervisor)) == (set(), starts, [])
    await end(supervisor)


async def test_a_pause_keeps_a_failed_worker_stopped_and_is_no_excuse(make, units):
    supervisor = await begun(make, WEB, MAIL)
    supervisor.pause(True)
    break_unit(units, supervisor, MAIL)
    units.broken.clear()
    await until(lambda: failing(supervisor))
    assert units.running == {WEB}
    supervisor.pause(False)
    await until(lambda: MAIL in units.running)
    await end(supervisor)


async def test_a_limit_that_a_person_has_set_counts_for_workers(make, units):
    supervisor = await begun(make, MAIL, keys='mode = "light"\nmax_loop = 2')
    break_unit(units, supervisor, MAIL)
    await until(lambda: supervisor.machine.gave_up)
    await end(supervisor)
    assert (units.starts[MAIL], supervisor.machine.makes_way) == (3, False)


async def test_a_deployment_sees_a_failed_worker_and_starts_it_with_the_new_files(make, units):
    supervisor = await begun(make, WEB, MAIL)
    supervisor.set_rolled(True)
    break_unit(units, supervisor, MAIL)
    assert [outcome["passes"] for outcome in await check_now([supervisor], 0)] == [True, True, False]
    assert units.starts[MAIL] == 1

    units.broken.clear()
    assert await restart_unit(WEB, [supervisor])
    assert all(outcome["passes"] for outcome in await check_now([supervisor], 30))
    await end(supervisor)


async def test_a_release_can_mend_the_only_worker_while_that_keeps_ending(make, units):
    supervisor = await begun(make, MAIL, keys='mode = "light"')
    break_unit(units, supervisor, MAIL)
    await until(lambda: units.starts[MAIL] > 3)
    supervisor.set_rolled(True)
    await until(lambda: units.starts[MAIL] > 8)

    units.broken.clear()  # It does not run, so nobody asks for its restart.
    assert [outcome["passes"] for outcome in await check_now([supervisor], 30)] == [True]
    await end(supervisor)


@pytest.mark.parametrize(
    ("services", "fault", "moves"),
    [
        ((MAIL, THUMBS), "broken", 0),
        ((MAIL, THUMBS), "refused", 1),
        ((MAIL, THUMBS), "disk", 1),
        ((MAIL,), "broken", 1),
    ],
)
async def test_workers_move_once_if_the_node_is_at_fault_or_none_of_them_works(
    make, units, monkeypatch, services, fault, moves
):
    monkeypatch.setattr(workers, "UNEXPLAINED_S", 0.0)
    supervisor, causes = await begun(make, *services, keys='mode = "light"'), []
    supervisor.workers.move = lambda cause: not causes.append(cause)
    if fault == "disk":
        monkeypatch.setattr(workers, "_full_disk", lambda _: "the disk is full")
    units.refused = {MAIL} if fault == "refused" else set()
    break_unit(units, supervisor, MAIL)
    await until(lambda: units.starts[MAIL] > 8)
    assert len(causes) == moves
    await end(supervisor)


async def test_no_worker_starts_while_its_node_has_no_lease(make, units):
    supervisor = await begun(make, MAIL, keys='mode = "light"')
    supervisor.checks.is_frozen_by_farmd = lambda: True
    break_unit(units, supervisor, MAIL)
    units.broken.clear()
    await until(lambda: supervisor.checks.states()[f"service.{MAIL}"] == "down")
    await asyncio.sleep(10 * retries.MOST_REST_S)
    assert not units.running
    supervisor.checks.is_frozen_by_farmd = lambda: False
    await until(lambda: units.running)
    await end(supervisor)


@pytest.mark.parametrize("unit", [MAIL, "job"])
async def test_a_stop_on_a_node_without_processes_still_kills(make, units, monkeypatch, tmp_path, unit):
    async def lack(*_):
        raise OSError(errno.EAGAIN, "fork")

    supervisor = await begun(make, unit, keys='mode = "light"')
    own, foreign = (tmp_path / top / f"system.slice/{unit}.service" for top in ("", "machine.slice/guest.scope"))
    for folder in (own, foreign):
        folder.mkdir(parents=True)
    monkeypatch.setattr(cgroups, "mount", lambda: tmp_path)
    monkeypatch.setattr(cgroups, "group_of", lambda _: "/init.scope")
    monkeypatch.setattr(systemd, "present", lambda: True)
    for name in ("stop", "kill"):
        monkeypatch.setattr(systemd, name, lack)
    supervisor.command("stop")
    await end(supervisor)
    assert [(folder / "cgroup.kill").exists() for folder in (own, foreign)] == [True, False]
