# SPDX-License-Identifier: Apache-2.0
"""Commands that look harmless, and after which nobody would serve."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Mapping
from contextlib import nullcontext
from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path
from unittest.mock import AsyncMock, MagicMock

import pytest

from farmd.base.errors import PeerError, Refused
from farmd.base.findings.catalogue.changes import CHANGE_UNSERVES_GROUP
from farmd.base.findings.catalogue.member_commands import (
    LAST_NODE,
    LAST_UNDRAINED_NODE,
    ONLY_DRAINED_WEIGHTS,
    TIEBREAKER_NEEDED,
    TIEBREAKER_UNUSABLE,
    UNSERVED_AFTER_UNDO,
)
from farmd.cluster.engine.report import EngineReport
from farmd.config.farm.values import FarmConfig, Profile
from farmd.config.store_url import CREDENTIALS
from farmd.control.joining import farm_text
from farmd.control.operations.nodes.drain import leave_for_shutdown
from farmd.daemon.changes.host_rules import host_faults
from farmd.daemon.membership.gateway import GatewayMonitor
from farmd.daemon.policy.preflight import check_drain
from farmd.daemon.policy.snapshot import Snapshot
from farmd.model.cluster.nodes import MemberState, NodeId
from farmd.model.cluster.view import Departures, View, weights_table
from farmd.model.network.rules import Group
from farmd.registers.files import FolderStore
from tests.raising import raises_kind, raises_variant
from tests.support.daemon.commands import backend_of, carried_out
from tests.support.daemon.coordinator import Cluster
from tests.support.daemon.preflight import FARM, ONE, THREE, TWO, check_served, seen
from tests.unit import farms

GATEWAY = ip_address("10.77.0.1")
PAIR = replace(FARM, voters=frozenset({ONE, TWO}), members=FARM.members[:2])
AVAILABLE = replace(PAIR, profile=Profile.AVAILABLE, gateway=GATEWAY)
ONLY_ONE = replace(FARM, weights=({ONE: 100, TWO: 0, THREE: 0},) * 2)


def weighted(weights: Mapping[NodeId, int], *drained: NodeId) -> View:
    return replace(farms.view(drained=frozenset(drained)), weights=(weights_table(weights),) * 2)


def leave(report: EngineReport, config: FarmConfig, call: AsyncMock | None = None, *, force: bool = False) -> None:
    """Give node1 the order to leave, but do not carry it out."""
    backend, _ = backend_of(report, call or AsyncMock(), config)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(backend.departure, "begin", MagicMock())
        patch.setattr(backend.departure, "has_drained", AsyncMock())
        asyncio.run(carried_out(backend.leave(force, 0)))


def test_a_new_gateway_must_answer_in_profile_available(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("farmd.daemon.changes.host_rules.interfaces", MagicMock())
    monkeypatch.setattr("farmd.daemon.changes.host_rules.address_faults", lambda _: ())
    monkeypatch.setattr("farmd.daemon.changes.host_rules.setup.vip_faults", lambda _: {})
    monkeypatch.setattr("farmd.daemon.changes.host_rules.gateway_answers", asked := AsyncMock(return_value=False))
    new = replace(AVAILABLE, gateway=GATEWAY + 1)
    assert [fault.subject for fault in host_faults(new, AVAILABLE)] == ["gateway 10.77.0.2"]
    assert list(host_faults(replace(new, profile=Profile.EXCLUSIVE), AVAILABLE)) == []
    assert list(host_faults(new, replace(new, profile=Profile.EXCLUSIVE))) == [], "`remove` sets that profile"
    asked.return_value = True
    assert list(host_faults(new, AVAILABLE)) == []


@pytest.mark.parametrize("good_on", [0, 1], ids=["here", "on another server"])
def test_new_credentials_are_tried(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, good_on: int) -> None:
    cluster = Cluster(tmp_path)
    files = cluster.files("node0")
    voted = replace(files, farm_toml=farm_text.with_tiebreaker(files.farm_toml, f"file:{tmp_path}"))
    asyncio.run(cluster.change("node0", voted, "ops", "a store"))
    good = iter([FolderStore(tmp_path)] * good_on)
    monkeypatch.setattr(
        "farmd.daemon.runtime.store_check.open_store", lambda *_: next(good, FolderStore(tmp_path / "shut"))
    )
    with raises_kind(TIEBREAKER_UNUSABLE):
        asyncio.run(cluster.change("node0", replace(voted, keys={**voted.keys, CREDENTIALS: "id: x\n"}), "ops", "typo"))
    asyncio.run(cluster.add_vip("node0", "192.0.2.103", "this needs no store"))


@pytest.mark.parametrize("config", [AVAILABLE, replace(PAIR, tiebreaker="etcd://store:2379")], ids=["gateway", "store"])
def test_one_of_two_stays_if_the_other_says_that_it_could_not_go_on(config: FarmConfig) -> None:
    report = replace(seen({}), peers=seen({}).peers[:2])
    watch = GatewayMonitor(GATEWAY, MagicMock(), config, AsyncMock(report=AsyncMock(return_value=report)), MagicMock())
    watch._misses = 3
    troubled: dict[str, object] = {"problems": asyncio.run(watch.show()).problems}
    if config.tiebreaker:
        troubled = {"problems": [], "third_vote": [{"answers": False}]}
    call = AsyncMock(return_value=MagicMock(data=troubled))
    missed = "tiebreaker" if config.tiebreaker else "gateway 10.77.0.1"
    with raises_variant(TIEBREAKER_NEEDED, unreachable=f"for node2, the {missed} does not answer"):
        leave(report, config, call)

    leave(report, config, call, force=True)
    leave(seen({}), FARM, call)
    call.assert_awaited_once()
    leave(report, config, AsyncMock(return_value=MagicMock(data={"problems": [], "third_vote": [{"answers": True}]})))
    leave(report, config, AsyncMock(side_effect=PeerError("node2", "it is silent", "Wait")))


def test_a_served_port_may_not_move_to_a_group_that_nobody_serves() -> None:
    view, drained_only = farms.view(drained=frozenset({ONE, TWO})), {ONE: 100, TWO: 100, THREE: 0}
    spare = replace(FARM, groups=(*FARM.groups, Group(2, "new")), weights=(*FARM.weights, drained_only))
    moved = replace(spare, rules=(replace(FARM.rules[0], name="renamed", group=2), *FARM.rules[1:]))
    with_spare = replace(view, weights=(*view.weights, weights_table(drained_only)))
    for now, its_view in ((FARM, view), (spare, with_spare)):
        with raises_kind(CHANGE_UNSERVES_GROUP, group="new"):
            check_served(now, moved, its_view)

    check_served(FARM, moved, farms.view(drained=frozenset({ONE})))
    check_served(moved, moved, with_spare)  # Nobody serves that port before, either.
    check_served(FARM, replace(spare, rules=(*FARM.rules, replace(FARM.rules[0], port=81, group=2))), view)


def test_a_leave_must_leave_a_node_that_serves_after_the_undo(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("farmd.daemon.membership.leave.after_undo", lambda _: ONLY_ONE)
    with raises_kind(UNSERVED_AFTER_UNDO, group="default"):
        leave(seen({}), FARM)
    leave(seen({}), FARM, force=True)
    leave(seen({}), replace(FARM, me=FARM.members[TWO]))

    waiting = replace(farms.view(drained=frozenset({ONE})), departures=Departures(frozenset({ONE}), frozenset({ONE})))
    backend, _ = backend_of(farms.report(waiting), AsyncMock())
    assert "farmd undoes it" in asyncio.run(backend.departure._why_needed()).cause


def test_a_node_may_leave_if_nobody_would_serve_after_the_undo_anyway(monkeypatch: pytest.MonkeyPatch) -> None:
    undone = replace(FARM, weights=({ONE: 0, TWO: 100, THREE: 100},) * 2)
    monkeypatch.setattr("farmd.daemon.membership.leave.after_undo", lambda _: undone)
    view = weighted({ONE: 100, TWO: 100, THREE: 100}, TWO, THREE)
    leave(farms.report(view), replace(FARM, me=FARM.members[TWO]))


def test_a_node_whose_disk_hangs_may_leave(monkeypatch: pytest.MonkeyPatch) -> None:
    disk = threading.Event()
    monkeypatch.setattr("farmd.daemon.membership.leave.after_undo", lambda _: disk.wait(30) or ONLY_ONE)
    try:
        leave(seen({}), FARM)
    finally:
        disk.set()


@pytest.mark.parametrize("undone", [ONLY_ONE, None], ids=["undo", "last node"])
def test_a_shutdown_gives_its_clients_away_though_an_undo_waits(
    monkeypatch: pytest.MonkeyPatch, undone: FarmConfig | None
) -> None:
    monkeypatch.setattr("farmd.daemon.membership.leave.after_undo", lambda _: undone)
    with pytest.raises(Refused) as refusal:
        leave(seen({}) if undone else farms.report(weighted({ONE: 100})), FARM)
    cluster = MagicMock()
    cluster.client().status().data = {"phase": "serving", "members": []}
    cluster.client().leave.side_effect = [refusal.value, MagicMock()]
    with nullcontext() if undone else pytest.raises(Refused):
        list(leave_for_shutdown(cluster, 25))
    assert [call.kwargs["force"] for call in cluster.client().leave.call_args_list] == [False, *[True] * bool(undone)]
    assert ("farmd undoes it" in str(refusal.value)) == bool(undone), "the previous release's script goes by this"


def test_a_weight_is_judged_by_the_view_that_it_brings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("farmd.daemon.runtime.engine_client.EngineClient.submit", AsyncMock())

    def weigh(view: View | None, node: str, weight: int) -> None:
        backend, _ = backend_of(farms.report(view), AsyncMock())
        asyncio.run(carried_out(backend.set_weight(node, weight, None)))

    with raises_variant(ONLY_DRAINED_WEIGHTS, node="node2", group="default"):
        weigh(weighted({ONE: 100}, ONE, TWO), "node2", 100)
    weigh(weighted({ONE: 100}, ONE, TWO), "node3", 100)
    weigh(weighted({ONE: 100, TWO: 100}, ONE, TWO), "node2", 50)  # Nobody serves before it, either.
    weigh(None, "node2", 100)


async def test_drained_nodes_that_serve_for_an_absent_one_need_its_weight(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("farmd.daemon.runtime.engine_client.EngineClient.submit", AsyncMock())
    backend, _ = backend_of(seen({THREE: MemberState.FAILED}, frozenset({ONE, TWO})), AsyncMock())
    with raises_variant(LAST_NODE, group="default"):
        await carried_out(backend.set_weight("node3", 0, None))


@pytest.mark.parametrize("is_asked", [True, False])
async def test_a_server_that_alone_misses_the_gateway_may_leave_if_its_peer_says_so(is_asked: bool) -> None:
    """A reboot is the likely repair, and should give the clients away."""
    answer = MagicMock(data={"problems": []}) if is_asked else Refused("node2", "it does not answer", "Wait")
    backend, _ = backend_of(seen({}), AsyncMock(side_effect=[answer]), AVAILABLE)
    backend.departure._missed_here = lambda: "the gateway"

    assert await backend.departure.unreachable() == ("" if is_asked else "the gateway does not answer")


def test_a_drain_is_refused_if_the_node_would_go_on_serving_beside_another_drained_one() -> None:
    view = replace(weighted({ONE: 100, TWO: 100, THREE: 100}, THREE), unavailable=(frozenset({TWO}),) * 2)
    with raises_variant(LAST_UNDRAINED_NODE, group="default"):
        check_drain(Snapshot(FARM, farms.report(view)), FARM.me)
    check_drain(Snapshot(FARM, farms.report(replace(view, unavailable=()))), FARM.me)


@pytest.mark.parametrize(("unavailable", "says"), [((), "takes no new"), ((frozenset({TWO}),) * 2, "it takes new")])
def test_a_leave_says_whether_the_node_still_gets_clients(
    monkeypatch: pytest.MonkeyPatch, unavailable: tuple[frozenset[NodeId], ...], says: str
) -> None:
    after = replace(weighted({ONE: 100, TWO: 100, THREE: 100}, ONE, THREE), unavailable=unavailable)
    monkeypatch.setattr("farmd.daemon.runtime.engine_client.EngineClient.submit", AsyncMock(return_value=after))
    backend, _ = backend_of(seen({}), AsyncMock())
    monkeypatch.setattr(backend.departure, "_write_mark", AsyncMock())

    assert says in asyncio.run(carried_out(backend.leave(True, 60)))["text"]
