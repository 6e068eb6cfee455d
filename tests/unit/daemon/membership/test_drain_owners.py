# SPDX-License-Identifier: Apache-2.0
"""An operation ends only its own drain, whichever nodes the commands go to."""

from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock

import pytest

from farmd.base.errors import FarmError, PeerError
from farmd.cluster.protocol.values.requests import Drain
from farmd.daemon.farm_backend import DaemonBackend
from farmd.daemon.membership.drain_owners import DrainOwners
from farmd.daemon.runtime.events import EventLog
from tests.support.daemon.commands import carried_out
from tests.unit import farms
from tests.unit.fake_engine import FakeEngine
from tests.unit.waiting import until

NAMES = ("node1", "node2", "node3")


class Cluster:
    """Three daemons' backends and notes around one view."""

    def __init__(self, folder):
        self.folder, self.silent, self.drained = folder, set(), set()
        self.config = farms.config(folder)
        self.engine = FakeEngine()
        self.engine.report = AsyncMock(side_effect=self.report)
        self.engine.submit = self.submit
        self.owners, self.backends = {}, {}
        self.events = {name: EventLog(folder / name) for name in NAMES}
        for name in NAMES:
            self.start(name)

    def start(self, name):
        config = replace(self.config, me=self.config.member(name), state_dir=self.folder / name)
        self.owners[name] = owners = DrainOwners(config, self.engine, self)
        daemon = MagicMock(events=self.events[name])
        self.backends[name] = DaemonBackend(daemon, MagicMock(), config, self.engine, None, MagicMock(), self, owners)

    def report(self):
        return farms.report(replace(farms.view(), drained=frozenset(self.drained)))

    async def submit(self, request, is_lasting):
        (self.drained.add if isinstance(request, Drain) else self.drained.discard)(request.node)
        for name in set(NAMES) - self.silent:
            await self.owners[name].poll()
        return 1

    async def call(self, node, method, path, body=None):
        if node in self.silent:
            raise PeerError(node, "it is silent", "Wait")
        route = next(route for route in self.owners[node].routes if route.method == method)
        return SimpleNamespace(data=await route.answer(path.rpartition("/")[2], **(body or {})))

    async def call_all(self, method, path, body=None, *, only, within_s=0):
        answers = {}
        for member in (member for member in self.config.members if member.id in only):
            try:
                answers[member.name] = await self.call(member.name, method, path, body)
            except FarmError as error:
                answers[member.name] = error
        return answers

    async def drain(self, at, owner=""):
        await carried_out(self.backends[at].drain("node2", True, owner or None, owner))

    async def patch_ends_drain(self, at="node1"):
        answer = await self.backends[at].end_own_drain("node2", "patch")
        assert answer["accepted"] == (not self.drained)
        return answer["accepted"]


@pytest.fixture
def cluster(tmp_path):
    return Cluster(tmp_path)


async def test_it_ends_its_own_drain_from_another_node_after_a_restart(cluster):
    await cluster.drain("node1", "patch")
    await cluster.drain("node1", "patch")
    await until(lambda: all((cluster.folder / name / "drain-owners.json").exists() for name in NAMES[:2]))
    for name in NAMES:
        cluster.start(name)

    assert await cluster.patch_ends_drain("node2")


@pytest.mark.parametrize("at", NAMES)
@pytest.mark.parametrize("history", ["person patch", "patch person", "patch person patch", "patch undrain person"])
async def test_a_persons_drain_stays(cluster, history, at):
    for step in history.split():
        if step == "undrain":
            await carried_out(cluster.backends["node1"].ready("node2"))
        else:
            await (cluster.drain(at) if step == "person" else cluster.drain("node1", "patch"))

    assert not await cluster.patch_ends_drain()


async def test_a_persons_earlier_drain_does_not_keep_a_later_patch_from_ending_its_own(cluster):
    await cluster.drain("node2")
    await carried_out(cluster.backends["node1"].ready("node2"))
    await cluster.drain("node1", "patch")

    assert await cluster.patch_ends_drain()


async def test_a_person_takes_the_drain_over_while_the_leading_node_is_away(cluster):
    await cluster.drain("node1", "patch")
    cluster.silent = {"node1"}
    await cluster.drain("node2")
    cluster.silent = {"node2"}
    with pytest.raises(PeerError):
        await cluster.patch_ends_drain()
    cluster.silent = set()

    assert not await cluster.patch_ends_drain()
