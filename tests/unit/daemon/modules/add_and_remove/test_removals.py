# SPDX-License-Identifier: Apache-2.0
"""The record of removed modules, on three nodes' real coordinators. The network between them is a function call."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace

import pytest

from farmd.base.errors import PeerError
from farmd.base.findings.catalogue.leaving import NOT_REMOVALS
from farmd.control.revisions import removals
from farmd.control.revisions.files import StoredFile
from farmd.control.revisions.removals import ModuleRemoval
from farmd.daemon.modules.add_and_remove.removals import ModuleRemovals
from farmd.daemon.runtime.merged_list import ListBody
from farmd.modules import memory
from tests.raising import raises_kind
from tests.support.daemon.coordinator import Cluster

MODULE = {"shop/module.toml": StoredFile(b'services = ["nginx"]\n')}


class Daemons:
    def __init__(self, home):
        self.cluster, self.removals = Cluster(home), {}
        self.restart()

    def restart(self):
        """Do what each node's farmd does at its start, which follows each change."""
        for name, keeper in self.cluster.keepers.items():
            config = replace(keeper.read_from_disk()[0], state_dir=keeper.farm_toml.with_name("state"))
            others = [other for other in self.cluster.keepers if other != name]
            nodes = SimpleNamespace(others=others, call=self._fetcher(name), call_all=self._sender(name))
            own = self.removals[name] = ModuleRemovals(config, nodes, lambda *_: None)
            keeper.before_missed_changes, keeper.after_change = own.note_missed, own.record
            own.make_up_for_missed()

    def _fetcher(self, source):
        async def call(target, *_, **__):
            if {source, target} & self.cluster.away:
                raise PeerError(target, "it is away", "Wait")
            return SimpleNamespace(data=await self.removals[target]._give())

        return call

    def _sender(self, source):
        async def call_all(_method, _path, body, **__):
            for target in self.removals.keys() - self.cluster.away if source not in self.cluster.away else ():
                await self.removals[target]._take(ListBody(**body))

        return call_all

    def change(self, modules, **how):
        files = replace(self.cluster.files("node0"), modules=modules)
        asyncio.run(self.cluster.change("node0", files, "ops", "a test", **how))
        self.restart()

    def bring_back(self):
        self.cluster.away = set()
        asyncio.run(self.cluster.catch_up())
        self.restart()

    def lagging(self):
        for own in self.removals.values():
            asyncio.run(own.step())
        return [finding.values["lagging"] for finding in asyncio.run(self.removals["node0"].step()).findings]

    def state_folder(self, node):
        return self.cluster.keepers[node].farm_toml.with_name("state") / "modules" / "shop"


@pytest.fixture
def daemons(tmp_path, monkeypatch):
    monkeypatch.setenv("FARMD_LAB", "1")  # This machine's systemd is not the nodes'.
    monkeypatch.setattr("farmd.daemon.changes.round._RETRY_S", 0.001)
    daemons = Daemons(tmp_path)
    daemons.change(MODULE)
    return daemons


def test_a_removal_is_outstanding_until_the_last_node_has_carried_it_out(daemons):
    daemons.cluster.away = {"node2"}
    daemons.change({})
    assert daemons.lagging() == [["node2"]]

    daemons.bring_back()
    (mirror := daemons.state_folder("node2").parents[1] / "mirrors" / "shop").mkdir(parents=True)
    assert daemons.lagging() == [["node2"]]
    mirror.rmdir()
    assert daemons.lagging() == []


def test_only_the_node_that_was_away_forgets_a_module_whose_name_is_used_again(daemons):
    daemons.cluster.away = {"node2"}
    daemons.change({})
    for node in ("node1", "node2"):
        memory.save(daemons.state_folder(node), memory.ModuleMemory(wanted=False))
    daemons.change(MODULE)

    daemons.bring_back()
    assert [memory.load(daemons.state_folder(node)).wanted for node in ("node1", "node2")] == [False, None]
    assert daemons.lagging() == []

    memory.save(daemons.state_folder("node2"), memory.ModuleMemory(wanted=False))
    daemons.restart()
    assert memory.load(daemons.state_folder("node2")).wanted is False


def test_a_module_that_is_taken_back_before_its_confirmation_is_no_removal(daemons):
    daemons.cluster.away = {"node2"}
    daemons.change(MODULE | {"new/module.toml": StoredFile(b'services = ["new"]\n')}, confirm_s=60)
    daemons.change(MODULE, is_verdict=True)
    assert daemons.lagging() == []


def test_the_latest_primary_keeps_the_data_in_whatever_order_the_lists_meet():
    stale = ModuleRemoval("db", "2030", (1, 2), done=(1,), keeper=1, epoch=3)
    lists = [{stale.key: removal} for removal in (stale, replace(stale, done=(2,), keeper=2, epoch=4))]
    for ours, theirs in (lists, lists[::-1]):
        [removal] = removals.parse(removals.render(removals.merged(ours, theirs))).values()
        assert (removal.keeper, removal.lagging) == (2, set())


def test_only_finished_removals_ever_leave_the_list():
    oldest = ModuleRemoval("db", "0000", (1, 2), done=(1,))
    finished = [ModuleRemoval("db", f"{number:04}", (1,), done=(1,)) for number in range(1, 1000)]
    kept = removals.merged({oldest.key: oldest}, {removal.key: removal for removal in finished})
    assert oldest.key in kept
    assert len(kept) < len(finished)


@pytest.mark.parametrize("text", ["", "7", "[1]", '[{"module": "db"}]'])
def test_what_is_no_list_of_removals_is_refused(text):
    with raises_kind(NOT_REMOVALS):
        removals.parse(text)
