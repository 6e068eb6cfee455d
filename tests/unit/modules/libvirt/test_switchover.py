# SPDX-License-Identifier: Apache-2.0
"""A switchover succeeds only if the guest arrives as it was. The nodes are stand-ins."""

from types import SimpleNamespace

import pytest

from farmd.base.findings.catalogue.libvirt_guests import GUEST_CHANGED_BY_MOVE
from farmd.base.findings.catalogue.operations import SWITCHOVER_NOT_HEALTHY
from farmd.control.operations.module_changes.switchover import await_arrival
from farmd.model.libvirt_needs import GUEST_CHECK
from tests.raising import raises_kind

RUNS = ("booted", "resumed", "old release, runs")


def status(guest, state="PRIM"):
    check = {"resource": GUEST_CHECK, "state": "up" if guest in RUNS else "down", "text": guest}
    data = {"name": "win", "mode": "mirror", "state": state, "readiness": "Ready", "peer": "b", "checks": [check]}
    data |= {"serving": guest in RUNS, "trouble": "", "waits_for": ""}
    return data if guest.startswith("old") else data | {"guest": guest}


def switch_over(before, *after, wait_s=0.3):
    arriving = list(map(status, after))
    here = SimpleNamespace(module=lambda _: SimpleNamespace(node="a", data=status("old", "SECOND")))
    there = SimpleNamespace(module=lambda _: SimpleNamespace(data=arriving.pop(0) if arriving[1:] else arriving[0]))
    return await_arrival(here, there, "win", wait_s, before=status(before))


@pytest.mark.parametrize(
    "standings",
    [
        ("booted", "fenced", "resumed"),
        ("paused", "paused"),
        ("shut-down", "shut-down"),
        ("stalled", "resumed"),
        ("old release, runs", "resumed"),
        ("resumed", "old release, rests", "old release, runs"),
        ("old release, rests", "paused"),
        ("paused", "old release, rests"),
    ],
)
def test_a_guest_that_arrives_as_it_was_has_moved(standings):
    assert switch_over(*standings, wait_s=60)["state"] == "SECOND"


@pytest.mark.parametrize(
    "standings",
    [
        *(("resumed", after) for after in ("paused", "stalled", "shut-down", "booted")),
        ("paused", "booted"),
        ("shut-down", "booted"),
        ("old release, runs", "paused"),
    ],
)
def test_any_other_state_fails_the_switchover(standings):
    with raises_kind(GUEST_CHANGED_BY_MOVE):
        switch_over(*standings)


@pytest.mark.parametrize("after", ["fenced", "old release, rests"])
def test_a_guest_that_stays_fenced_has_not_arrived(after):
    with raises_kind(SWITCHOVER_NOT_HEALTHY):
        switch_over("resumed", after)
