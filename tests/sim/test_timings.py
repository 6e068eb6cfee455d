# SPDX-License-Identifier: Apache-2.0
"""The timing `fastest`, and the corners of what farm.toml may say."""

from __future__ import annotations

from dataclasses import replace

import pytest

from farmd.config.farm.values import TIMINGS, Timing
from farmd.model.cluster.nodes import NodeId
from farmd.model.cluster.view import ConfigId
from tests.sim import reform, storm, successors
from tests.sim.calm import formed, status, wait
from tests.sim.takeover import Loss, takeover_ns
from tests.sim.world import MS, SECOND, SIM_TIMING, Farm, World


def simulated(timing: Timing) -> Timing:
    return replace(SIM_TIMING, heartbeat_ns=timing.heartbeat_ns, lease_ns=timing.lease_ns)


FASTEST = simulated(TIMINGS["fastest"])
CORNERS = {
    "fastest": FASTEST,
    "5/50": simulated(Timing.of_ms(5, 50)),
    "10/50": simulated(Timing.of_ms(10, 50)),
    "25/500": simulated(Timing.of_ms(25, 500)),
}


def troubles(world: World, since: int) -> list[str]:
    return [event.text for _, _, event in world.events[since:] if event.type in ("lease.lost", "member.failed")]


@pytest.mark.long
@pytest.mark.parametrize("loss", [Loss.POWER, Loss.LINK, Loss.MUTE])
def test_the_fastest_takeover_waits_for_little_but_the_promise(loss: Loss) -> None:
    assert max(takeover_ns(seed, FASTEST, loss, 3, seed % 3) for seed in range(3)) <= FASTEST.promise_ns + 5 * MS


@pytest.mark.parametrize("timing", [FASTEST, SIM_TIMING], ids=["fastest", "default"])
def test_a_pause_that_a_timing_keeps_costs_no_lease(timing: Timing) -> None:
    """At any phase of the heartbeats. The clocks' error and the way there and back take the last milliseconds."""
    world = formed(Farm(3, timing=timing))
    seen, pause_ns = len(world.events), timing.longest_pause_ns - 3 * MS
    for number in range(24):
        node = NodeId(number % 3)
        if number % 2:
            world.stall(node, pause_ns)
        else:
            world.network.cut = {pair for other in world.hosts for pair in ((other, node), (node, other))}
        wait(world, pause_ns - timing.heartbeat_ns)  # The next heartbeat that gets through is up to one later.
        world.network.cut = set()
        wait(world, 2 * timing.lease_ns + world.random.randrange(timing.heartbeat_ns))
    assert troubles(world, seen) == []


@pytest.mark.parametrize("timing", [FASTEST, CORNERS["25/500"], SIM_TIMING], ids=["fastest", "25/500", "default"])
def test_a_late_timer_begins_no_detour_but_stolen_frames_do_in_time(timing: Timing) -> None:
    world = formed(Farm(3, timing=timing))
    state, beat_ns = world.hosts[NodeId(0)].node._state, timing.heartbeat_ns
    while state.pace.astray:  # A start begins with a detour.
        wait(world, SECOND)
    for number in range(6):
        world.stall(NodeId(number % 3), 8 * MS)
        wait(world, 5 * beat_ns + world.random.randrange(beat_ns))
        assert not state.pace.astray
    world.network.cut = {(NodeId(0), other) for other in world.hosts}
    while not state.pace.astray:
        wait(world, beat_ns // 10)
    sent_ns = state.lease.sent_ns(state.seq)
    assert state.lease.deadline_ns - sent_ns > beat_ns * 3 // 2, "the echo of a broadcast frame takes one heartbeat"


@pytest.mark.long
@pytest.mark.parametrize("seed", range(2))
def test_a_change_between_the_extremes_costs_no_lease(seed: int) -> None:
    world = formed(Farm(3, witness=bool(seed)), seed)
    seen = len(world.events)
    for number, timing in enumerate((FASTEST, simulated(TIMINGS["slow"]), CORNERS["10/50"], SIM_TIMING), 2):
        world.file = replace(world.file, id=ConfigId(number), timing=timing)
        for node in world.hosts:
            world.give(node, world.settings(node))
            wait(world, world.random.randrange(100 * MS))
        wait(world, 6 * SECOND if number == 4 else 2 * SECOND)
        assert (status(world, 0).view.lease_ns, world.whole()) == (timing.lease_ns, True)
    assert troubles(world, seen) == []


@pytest.mark.long
@pytest.mark.parametrize("kind", [storm.Storm, reform.Reform, successors.Successors])
@pytest.mark.parametrize("corner", CORNERS)
def test_no_storm_gives_a_bucket_two_owners_and_all_heal(corner: str, kind: type[storm.Storm]) -> None:
    draw = storm.draw_farm if kind is storm.Storm else reform.draw_farm
    for seed in range(12 if corner == "fastest" else 3):
        outcome = storm.ride(seed, replace(draw(seed), timing=CORNERS[corner]), kind)
        assert (outcome.violation, outcome.stuck) == (None, None), seed
