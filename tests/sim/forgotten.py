# SPDX-License-Identifier: Apache-2.0
"""Histories that by chance are rare: a crash makes somebody forget what others rely on, or a change misses somebody."""

from __future__ import annotations

from dataclasses import replace

from farmd.cluster.protocol.values.requests import Drain, Ready, SetWeight
from farmd.model.cluster.nodes import NodeId
from farmd.model.cluster.view import ConfigId
from tests.sim.host import Service
from tests.sim.world import MS, SECOND, Farm, World


def forgotten_view(seed: int) -> str | None:
    """A single node has heard of a proposer's views, and meets it again after the next. How it went wrong, if so."""
    world = _formed(seed, 3)
    proposer, other, hearer = sorted(world.nodes)
    world.network.cut = _between(frozenset({other}), world.nodes - {other})
    for _ in range(world.random.randrange(1, 4)):
        world.request(proposer, world.random.choice((Drain(other), Ready(other), SetWeight(other, 50, None))))
        world.run(world.now_ns + world.random.randrange(600) * MS)
    world.crash(proposer)
    world.network.cut = _between(frozenset({hearer}), world.nodes - {hearer})
    world.boot(proposer)
    try:
        world.run(world.now_ns + world.random.randrange(1000, 2500) * MS)
        world.network.cut = set()
        world.run(world.now_ns + 3 * SECOND)
    except AssertionError as problem:
        return str(problem)
    return None


def forgotten_promise(seed: int) -> str | None:
    """A voter stands by two nodes, forgets it, and makes a majority with two others. How it went wrong, if so."""
    world = _formed(seed, 5)
    voter, *others = world.random.sample(sorted(world.nodes), 5)
    world.network.cut = _between(frozenset(others[:2]) | {voter}, frozenset(others[2:]))
    world.run(world.now_ns + world.random.randrange(1000, 2000) * MS)
    world.network.cut = _between(frozenset(others[:2]), frozenset(others[2:]) | {voter})
    world.crash(voter)
    world.boot(voter)
    try:
        world.run(world.now_ns + SECOND)
    except AssertionError as problem:
        return str(problem)
    return None


def forgotten_by_successors(seed: int) -> str | None:
    """A node is cut off with its lease, and the engines that stand by it hand over. How it went wrong, if so."""
    world = _formed(seed, 3)
    away, *others = world.random.sample(sorted(world.nodes), 3)
    world.network.cut = _between(frozenset({away}), frozenset(others))
    for name in others:
        assert world.hand_over(name, world.random.randrange(1, 20) * MS)
    try:
        world.run(world.now_ns + SECOND)
    except AssertionError as problem:
        return str(problem)
    return None


def forgotten_roll(seed: int) -> str | None:
    """Two of five servers have a farm.toml that lets only them vote, and start again. How it went wrong, if so."""
    world = _formed(seed, 5)
    few = frozenset(world.random.sample(sorted(world.nodes), 2))
    world.file = replace(world.file, id=ConfigId(2), voters=few)
    world.give_newest(sorted(few))
    world.run(world.now_ns + SECOND)
    world.network.cut = _between(few, world.nodes - few)
    for name in sorted(few):
        world.power_off(name)
        world.boot(name)
    try:
        world.run(world.now_ns + 3 * SECOND)
    except AssertionError as problem:
        return str(problem)
    return None


def forgotten_voters(seed: int) -> str | None:
    """An old voter misses that others vote now, and meets one that has started again. How it went wrong, if so."""
    world = World(seed, Farm(3, spare=3))
    for name in sorted(world.nodes):
        world.boot(name)
    world.run(3 * SECOND)
    away, other, _ = world.random.sample(sorted(world.nodes), 3)
    world.network.cut = _between(frozenset({away}), world.everyone - {away})
    world.file = replace(world.file, id=ConfigId(2), nodes=world.everyone, voters=world.everyone - world.nodes)
    for name in sorted(world.everyone - {away}):
        world.give(name, world.settings(name))
        world.boot(name)
    world.run(world.now_ns + 8 * SECOND)
    world.network.cut = _between(frozenset({away, other}), world.everyone - {away, other})
    world.power_off(other)
    world.boot(other)
    try:
        world.run(world.now_ns + 3 * SECOND)
    except AssertionError as problem:
        return str(problem)
    return None


def parted_voters(seed: int) -> str | None:
    """Most old voters are cut off just before the proposer makes others vote. How it went wrong, if so."""
    world = World(seed, Farm(3, spare=2))
    for name in sorted(world.nodes):
        world.boot(name)
    world.run(3 * SECOND)
    proposer = world.hosts[min(world.nodes)]
    old = world.nodes - {proposer.id}
    world.file = replace(world.file, id=ConfigId(2), nodes=world.everyone, voters=world.everyone - old)
    for name in sorted(world.everyone):
        world.give(name, world.settings(name))
        world.boot(name)
    while proposer.writing is None and world.now_ns < 10 * SECOND:
        world.run(world.now_ns + MS // 10)
    world.network.cut = _between(old, world.everyone - old)
    try:
        world.run(world.now_ns + 3 * SECOND)
    except AssertionError as problem:
        return str(problem)
    return None


def forgotten_clients(seed: int) -> str | None:
    """A node dies, and buckets mean other clients from then on, or soon after. Its clients must still be reset."""
    world = _formed(seed, 3)
    dead = world.random.choice(sorted(world.nodes))
    others = sorted(world.nodes - {dead})
    world.file = replace(world.file, id=ConfigId(2), services=tuple(Service(0, way) for way in (77, 78, 79)))
    for what in world.random.sample(("death", "file"), 2):
        if what == "death":
            world.power_off(dead)
        else:
            world.give_newest(others)
        world.run(world.now_ns + SECOND)
    for name in others:
        (bitmaps, *_), services = world.hosts[name].bitmaps, world.hosts[name].services
        if services != world.file.services or not bitmaps.fresh or bitmaps.bereft != bitmaps.fresh:
            return f"{(bitmaps.fresh ^ bitmaps.bereft).bit_count()} buckets at {name} whose clients get no answer"
    return None


def returned_share(seed: int) -> str | None:
    """A node misses that its share went to another one, which misses that it comes back. How it went wrong, if so."""
    world = _formed(seed, 3)
    leader, *others = sorted(world.nodes)
    successor, loser = world.random.sample(others, 2)
    world.network.cut = _between(frozenset({leader}), frozenset({loser}))
    for weight in (50, 100, 50):  # Views keep coming, so that nobody counts as silent; the successor passes them on.
        world.request(leader, SetWeight(leader, weight, None))
        world.run(world.now_ns + world.random.randrange(170, 240) * MS)
    world.network.cut = _between(frozenset({loser}), world.nodes - {loser})
    world.request(leader, Drain(loser))
    world.run(world.now_ns + world.random.randrange(100, 240) * MS)
    world.network.cut = _between(frozenset({successor}), world.nodes - {successor})
    world.request(leader, Ready(loser))
    try:
        world.run(world.now_ns + SECOND)
    except AssertionError as problem:
        return str(problem)
    return None


def _formed(seed: int, nodes: int) -> World:
    world = World(seed, Farm(nodes))
    for name in sorted(world.nodes):
        world.boot(name)
    world.run(3 * SECOND)
    return world


def _between(some: frozenset[NodeId], others: frozenset[NodeId]) -> set[tuple[NodeId, NodeId]]:
    """Every way between them."""
    return {way for one in some for other in others for way in ((one, other), (other, one))}
