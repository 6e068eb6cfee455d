# SPDX-License-Identifier: Apache-2.0
"""The runner: timers, wake-ups, failures, and the findings' delays and events."""

import asyncio
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from farmd.base.errors import DaemonUnreachable
from farmd.base.findings.finding import warning
from farmd.daemon.runtime.controller import UNTIL_WOKEN, Controller, OpenFindings, StepResult, keep_running
from farmd.daemon.server import Daemon
from tests.unit.hurried_loop import in_hurried_loop, turn_with_the_loop

SLOW = warning("slow", "{disk} is slow: {cause}", "", after_s=30, logged_as="disk.slow")
FULL = warning("full", "{disk} is full", "", logged_as="disk.full")
NO_ENGINE = DaemonUnreachable("the engine", "it does not run", "Wait")


class Scripted(Controller):
    """Each step takes `takes_s`, and returns or raises the next of `results`. The last one is repeated."""

    name, takes_s = "disk", 0.0

    def __init__(self, *results, **settings):
        self.emitted, self.steps_s, self.results = Mock(), [], [*results] or [StepResult()]
        super().__init__(self.emitted)
        vars(self).update(settings)

    async def step(self):
        self.steps_s.append(round(asyncio.get_running_loop().time(), 2))
        await asyncio.sleep(self.takes_s)
        result = self.results.pop(0) if self.results[1:] else self.results[0]
        if isinstance(result, Exception):
            raise result
        return result

    @property
    def events(self):
        return [call.args[0] for call in self.emitted.mock_calls]


@pytest.fixture(autouse=True)
def _turns_begin_at_zero(monkeypatch):
    turn_with_the_loop(monkeypatch)


@in_hurried_loop
async def run(controller, for_s, *happenings):
    """Each of `happenings` is a time and what is called then. Returns what the controller shows at the end."""

    for at_s, action in happenings:
        asyncio.get_running_loop().call_later(at_s, action)
    task = asyncio.create_task(keep_running(controller, controller.emitted))
    await asyncio.sleep(for_s)
    assert task.cancel()
    return await controller.show()


@pytest.mark.parametrize(
    ("results", "settings", "steps_s"),
    [
        ((), {}, [0]),
        ((), {"every_s": 2}, [0, 2, 4]),
        ((), {"every_s": 2, "first_s": 3}, [3, 4]),
        ((StepResult(again_s=0.5), StepResult(again_s=0), StepResult()), {"every_s": 2}, [0, 0.5, 0.5, 2, 4]),
        ((StepResult(), StepResult(again_s=UNTIL_WOKEN)), {"every_s": 1}, [0, 1]),
        ((NO_ENGINE, NO_ENGINE, StepResult()), {}, [0, 1, 2]),
    ],
)
def test_when_steps_are_taken(results, settings, steps_s):
    run(controller := Scripted(*results, **settings), 5)

    assert controller.steps_s == steps_s


def test_wakes_during_a_step_lead_to_one_more_step():
    controller = Scripted(takes_s=1)
    run(controller, 9, (0.2, controller.wake), (0.4, controller.wake), (5, controller.wake))

    assert controller.steps_s == [0, 1, 5]


def test_the_daemons_events_wake_a_controller_and_its_children(tmp_path: Path):
    daemon = Daemon(SimpleNamespace(name="node1", state_dir=tmp_path), tmp_path / "farm.toml", Mock())
    child = Scripted(wakes_on=("view.started", "vote.wanted"))
    daemon.add(Scripted(children=[child]))
    run(
        child,
        9,
        (1, lambda: daemon.emit("mirror.lost", "")),
        (2, lambda: daemon.emit("view.started", "")),
        (3, lambda: daemon.notify("vote.wanted", {})),
    )

    assert child.steps_s == [0, 2, 3]
    assert [event["type"] for event in daemon.events.since(0, 9)] == ["mirror.lost", "view.started"]


@pytest.mark.parametrize(("failure", "events"), [(NO_ENGINE, []), (KeyError("bug"), ["disk.failed"])])
def test_a_failed_step_keeps_the_last_findings(failure, events):
    controller = Scripted(StepResult([FULL(disk="sda")], [{"free": 0}]), failure, every_s=1)
    shown = run(controller, 9)

    assert (shown.findings, shown.data) == ([FULL(disk="sda")], [{"free": 0}])
    assert controller.events == ["disk.full", *events]
    assert len(controller.steps_s) > 5


def test_each_new_failure_is_logged():
    run(controller := Scripted(*[OSError(28, "full")] * 3, OSError(5, "broken")), 9)

    assert controller.events == ["disk.failed"] * 2


def test_a_finding_is_logged_with_its_code_each_time_that_it_opens():
    full = StepResult([FULL(disk="sda")])
    shown = run(controller := Scripted(full, full, StepResult(), full, StepResult(), every_s=1), 9)

    assert [call.args for call in controller.emitted.mock_calls] == [
        ("disk.full", "sda is full", {"code": "full", "values": {"disk": "sda"}})
    ] * 2
    assert shown.findings == []


def test_each_finding_waits_for_its_own_delay_whatever_its_cause():
    findings, sdb = OpenFindings(), SLOW(disk="sdb", cause="")

    assert findings.update([SLOW(disk="sda", cause="reads")], 0) == []
    assert findings.update([SLOW(disk="sda", cause="writes"), sdb], 29) == findings.shown == []
    assert findings.update([first := SLOW(disk="sda", cause="both"), sdb], 30) == findings.shown == [first]
    assert findings.update([later := SLOW(disk="sda", cause="reads")], 58) == []
    assert findings.update([later, sdb], 60) == []
    assert findings.shown == [later]
