# SPDX-License-Identifier: Apache-2.0
"""The farm's switch hangs or reboots, and its ports come back one after the other."""

from __future__ import annotations

import random

import pytest

from farmd.cluster.protocol.memory.leases import Lease
from farmd.cluster.protocol.values.requests import Drain, Ready, SetWeight
from farmd.config.farm.values import TIMINGS
from farmd.model.cluster.nodes import NodeId
from tests.sim.batches import batches
from tests.sim.calm import formed, status, wait
from tests.sim.world import MS, SECOND, Farm, World
from tests.support.sim.reform import Watch

NODES = [NodeId(number) for number in range(3)]


def switch_off(world: World, rng: random.Random, off_ms: int, back_ms: dict[NodeId, int], *, carrier: bool) -> None:
    """All ports are down for `off_ms`, and each for its `back_ms` longer. Nodes notice a carrier within 100 ms."""
    down = set(NODES)

    def port(node: NodeId, is_up: bool) -> None:
        down.discard(node) if is_up else down.add(node)
        world.network.cut = {(one, other) for one in NODES for other in NODES if down & {one, other}}
        if carrier:
            world.at(world.now_ns + rng.randrange(100 * MS), world.service, node, is_up)

    for node in NODES:
        port(node, False)
    for node, later_ms in back_ms.items():
        world.at(world.now_ns + (off_ms + later_ms) * MS, port, node, True)


@pytest.mark.parametrize("carrier", [False, True])
@pytest.mark.parametrize(("off_ms", "gap_ms"), [(150, 0), (250, 0), (450, 0), (800, 10), (800, 150), (4000, 2000)])
@pytest.mark.parametrize("seed", batches(4))
def test_no_node_is_given_up(carrier: bool, off_ms: int, gap_ms: int, seed: int) -> None:
    rng, world = random.Random(seed), formed(Farm(3, timing=TIMINGS["default"]), seed)
    order = rng.sample(NODES, 3)
    switch_off(world, rng, off_ms, {node: at * gap_ms for at, node in enumerate(order)}, carrier=carrier)
    for _ in range((off_ms + 2 * gap_ms + 2000) // 100):
        wait(world, 100 * MS)
        assert all(status(world, node).view.members == set(NODES) for node in NODES), seed
    assert world.whole()


def test_no_node_is_given_up_when_frames_pass_again_before_any_node_notices_its_carrier() -> None:
    for seed in range(3):
        rng, world = random.Random(seed), formed(Farm(3, timing=TIMINGS["default"]), seed)
        for node in NODES:
            world.service(node, False)
            world.at(world.now_ns + 900 * MS, world.service, node, True)
        wait(world, 10 * MS)
        switch_off(world, rng, 600, dict(zip(NODES, (0, 0, 200), strict=True)), carrier=False)
        for _ in range(15):
            wait(world, 100 * MS)
            assert status(world, 0).view.members == set(NODES), seed


def test_a_node_whose_port_stays_down_is_given_up_after_three_seconds() -> None:
    world = formed(Farm(3, timing=TIMINGS["default"]))
    switch_off(world, random.Random(0), 20_000, dict.fromkeys(NODES[:2], 0), carrier=True)
    wait(world, 23 * SECOND + 600 * MS)
    assert status(world, 0).view.members == set(NODES[:2])
    assert world.served() == 1


@pytest.mark.parametrize("gap_ms", [0, 150])
def test_no_node_is_given_up_when_the_service_switch_reboots_and_a_second_network_works(gap_ms: int) -> None:
    for seed in range(4):
        rng, world = random.Random(seed), formed(Farm(3, timing=TIMINGS["default"]), seed)
        for at, node in enumerate(rng.sample(NODES, 3)):
            world.at(world.now_ns + rng.randrange(100 * MS), world.service, node, False)
            world.at(world.now_ns + (2000 + at * gap_ms) * MS + rng.randrange(100 * MS), world.service, node, True)
        for _ in range(50):
            wait(world, 100 * MS)
            assert status(world, 0).view.members == set(NODES), seed


def test_a_link_that_flaps_keeps_no_dead_node_in_the_view() -> None:
    world = formed(Farm(3, timing=TIMINGS["default"]))
    world.power_off(NODES[2])
    for _ in range(2):
        world.network.cut = {(NODES[0], NODES[1]), (NODES[1], NODES[0])}
        wait(world, 3 * SECOND)
        world.network.cut = set()
        wait(world, 2500 * MS)
    assert status(world, 0).view.members == set(NODES[:2])


@pytest.mark.parametrize("carrier", [False, True])
@pytest.mark.parametrize("off_ms", [350, 450, 1500])
@pytest.mark.parametrize("seed", batches(6))
def test_an_order_given_while_the_switch_is_away_resets_no_connection(carrier: bool, off_ms: int, seed: int) -> None:
    rng, world = random.Random(seed), formed(Farm(3, timing=TIMINGS["default"]), seed)
    earlier, node = rng.sample(NODES, 2)
    world.request(earlier, Drain(earlier))
    wait(world, 300 * MS)
    watch = Watch.begin(world)  # Some of these connections are in held buckets when the switch fails.
    world.request(earlier, Ready(earlier))
    wait(world, 200 * MS + rng.randrange(100 * MS))
    switch_off(world, rng, off_ms, {one: rng.randrange(20) for one in NODES}, carrier=carrier)
    wait(world, off_ms * MS // 2)
    world.request(rng.choice(NODES), Drain(node) if seed % 2 else SetWeight(node, 1, None), is_lasting=True)
    before = status(world, 0).view
    watch.run(off_ms * MS // 2 + SECOND, 10 * MS)
    watch.cut.clear()
    watch.poll(0)
    assert (watch.cut, watch.reset) == (set(), set()), seed
    assert status(world, 0).view.owners != before.owners, seed


def test_a_member_that_gets_no_lease_after_an_outage_does_not_hold_orders_up(monkeypatch: pytest.MonkeyPatch) -> None:
    world = formed(Farm(3, timing=TIMINGS["default"]))
    switch_off(world, random.Random(0), 1000, dict.fromkeys(NODES, 0), carrier=False)
    wait(world, 700 * MS)
    echoed, node = Lease.echoed, world.hosts[NODES[2]].node
    assert node is not None
    deaf = node._state.lease  # As if every echo came too late.
    monkeypatch.setattr(Lease, "echoed", lambda lease, *echo: lease is not deaf and echoed(lease, *echo))
    world.request(NODES[0], Drain(NODES[1]), is_lasting=True)
    wait(world, 2 * SECOND)
    assert status(world, 0).view.drained == {NODES[1]}


@pytest.mark.parametrize("carrier", [False, True])
@pytest.mark.parametrize("first_off_ms", [800, 3500])
def test_ports_that_bounce_while_the_switch_boots_cost_no_node_its_place(carrier: bool, first_off_ms: int) -> None:
    rng, world = random.Random(0), formed(Farm(3, timing=TIMINGS["default"]))
    switch_off(world, rng, first_off_ms, dict.fromkeys(NODES[:2], 0), carrier=carrier)
    wait(world, (first_off_ms + min(800, first_off_ms // 2)) * MS)
    switch_off(world, rng, 4000, dict(zip(NODES, (0, 0, 1200), strict=True)), carrier=carrier)
    for _ in range(70):
        wait(world, 100 * MS)
        assert status(world, 0).view.members == set(NODES)
    assert world.whole()
