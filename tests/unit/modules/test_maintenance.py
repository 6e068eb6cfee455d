# SPDX-License-Identifier: Apache-2.0
"""The list of maintenances, and what a suspension does to a module's machine."""

from functools import reduce
from itertools import permutations

import pytest

from farmd.base.findings.catalogue.maintenance import NOT_A_MAINTENANCE
from farmd.config.module.values import ModuleAction, ModuleMode
from farmd.model.maintenance import MaintenancePhase
from farmd.modules.loops import LoopCounter
from farmd.modules.machine import ModuleMachine, Report
from farmd.modules.maintenance import Maintenance, merged, parse, render, request_holds
from farmd.modules.proxy.holds import RequestHold
from tests.raising import raises_kind

OPERATION, PERSON = Maintenance("shop", by_operation=True), Maintenance("shop", by_operation=False)


def listed(*entries):
    return {entry.key: entry for entry in entries}


def test_the_last_change_wins_in_any_order_also_by_a_clock_that_is_behind():
    begun = OPERATION.changed(MaintenancePhase.SUSPENDED, 2000, "release 2", 60)
    ended, closed = begun.changed(MaintenancePhase.OVER, 1000), PERSON.changed(MaintenancePhase.CLOSED, 1500, "ann")
    for order in permutations((begun, ended, closed)):
        assert reduce(merged, (parse(render(listed(entry))) for entry in order)) == listed(ended, closed)


@pytest.mark.parametrize("text", ["", "1", "[1]", '[{"module": "shop", "by_operation": true, "phase": "x"}]'])
def test_a_malformed_list_is_refused(text):
    with raises_kind(NOT_A_MAINTENANCE):
        parse(text)


def test_visitors_are_served_while_jobs_finish_and_a_persons_page_outlasts_an_operation():
    closed = PERSON.changed(MaintenancePhase.CLOSED, 0)
    assert request_holds(listed(OPERATION.changed(MaintenancePhase.FINISHING, 0))) == {}
    assert request_holds(listed(starting := OPERATION.changed(MaintenancePhase.STARTING, 0))) == {"shop": RequestHold()}
    assert request_holds(listed(starting, closed)) == {"shop": RequestHold(waits=False)}
    assert request_holds(listed(OPERATION, closed)) == {"shop": RequestHold(waits=False, passes_static=True)}


def settle(machine, commands):
    """Let all scripts succeed, and return the events."""
    while machine.busy is not None:
        commands = [*commands, *machine.finished("", 0)]
    return [command for command in commands if isinstance(command, Report)]


def running(mode):
    machine = ModuleMachine(mode, LoopCounter(3, 3600), gives_up=True)
    settle(machine, [*machine.allow(True), *machine.start()])
    return machine


@pytest.mark.parametrize("mode", list(ModuleMode))
def test_a_suspension_is_no_failure_and_no_command_starts_the_application(mode):
    machine = running(mode)
    for _ in range(5):
        events = settle(machine, machine.restrict(is_suspended=True, may_start=True))
        events += settle(machine, [*machine.fail(ModuleAction.RESTART, "it is gone", 0), *machine.start()])
        assert (machine.runs, machine.wanted, machine.allowed, events) == (False, True, True, [])
        settle(machine, machine.restrict(is_suspended=False, may_start=True))
        assert machine.serves
    assert machine.loops.count(0) == 0


def test_a_doubt_stops_nothing_but_puts_a_restart_off():
    machine = running(ModuleMode.FARM)
    assert machine.restrict(is_suspended=False, may_start=False) == []
    settle(machine, machine.fail(ModuleAction.RESTART, "it is gone", 0))
    assert not machine.runs
    settle(machine, machine.restrict(is_suspended=False, may_start=True))
    assert machine.serves
