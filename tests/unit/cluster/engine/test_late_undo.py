# SPDX-License-Identifier: Apache-2.0
"""A node that cannot undo an unconfirmed change: when it steps aside, and what `status` says if it cannot."""

from __future__ import annotations

import asyncio
import time
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import Mock

import pytest

from farmd.base.clock import boot_ns
from farmd.base.errors import FarmError
from farmd.cluster.engine.calls import GetReport, OfferConfigs
from farmd.cluster.engine.config_store import ConfigStore, KeyedConfig
from farmd.cluster.engine.late_undo import LATE_NS, should_step_aside
from farmd.cluster.engine.unattended import Unattended
from farmd.cluster.protocol.values.commands import NodeStatus
from farmd.control.revisions import folder
from farmd.daemon.policy.status import LocalFacts, farm_status
from farmd.daemon.runtime.configs import ConfigUndo, LocalConfigs
from farmd.model.cluster.nodes import MemberState
from farmd.model.cluster.unavailability import Unavailability
from farmd.model.cluster.view import ConfigId, View, weights_table
from tests.support.daemon.coordinator import Cluster, api_of, fill_disk
from tests.unit import farms

LATE, TWO, THREE = farms.NODES
EARLIER = ConfigId(0xEA51)
"""The configuration that the undo brings back."""
BEHIND, UNDONE = (farms.FILE,), (EARLIER, farms.FILE)
VIEW = farms.view()


def status_of(*offers: tuple[ConfigId, ...], view: View = VIEW, state: MemberState = MemberState.UP) -> NodeStatus:
    peers = [SimpleNamespace(node=node, state=state, config_ids=ids) for node, ids in enumerate(offers)]
    return cast(NodeStatus, SimpleNamespace(view=view, peers=peers))


@pytest.mark.parametrize(
    ("status", "steps_aside"),
    [
        (status_of(BEHIND, UNDONE, UNDONE), True),
        (status_of(BEHIND, BEHIND, UNDONE), True),
        (status_of(BEHIND, UNDONE, UNDONE, view=farms.view(frozenset({TWO, THREE}))), True),
        (status_of(BEHIND, BEHIND, BEHIND), False),
        (status_of(UNDONE, UNDONE, BEHIND), False),
        (status_of(BEHIND, UNDONE, UNDONE, state=MemberState.FAILED), False),
        (status_of(BEHIND, BEHIND, UNDONE, view=farms.view(drained=frozenset({THREE}))), False),
        (status_of(BEHIND, UNDONE, UNDONE, view=replace(VIEW, weights=(weights_table({LATE: 100}),))), False),
        (status_of(BEHIND, (EARLIER,), (EARLIER,), view=replace(VIEW, config_id=EARLIER)), False),
    ],
    ids=["one", "two", "stays out", "all", "has it", "silent", "drained", "its own group", "in force"],
)
def test_a_late_node_steps_aside_only_for_nodes_that_wait_and_can_serve(status: NodeStatus, steps_aside: bool) -> None:
    assert should_step_aside(status, LATE) is steps_aside


async def test_the_engine_steps_aside_from_when_it_is_late_until_a_farmd_offers_the_undo() -> None:
    node = Mock(**{"status.return_value": status_of(BEHIND, UNDONE, UNDONE)})

    watch = Unattended(Mock(), node, LATE, {}, Mock(), Mock(), Mock())

    def is_unfit_after(call) -> bool:
        watch.record_daemon_call(call)
        watch._poll_again()
        return watch.is_unfit

    assert not is_unfit_after(OfferConfigs([], "")), "an ordinary change waits for every node"
    assert not is_unfit_after(OfferConfigs([], "", undo_due_ns=boot_ns()))
    assert is_unfit_after(OfferConfigs([], "", undo_due_ns=boot_ns() - LATE_NS))
    assert is_unfit_after(GetReport()), "a farmd with a full disk still talks"
    assert not is_unfit_after(OfferConfigs([], ""))


@pytest.fixture
def unconfirmed(tmp_path: Path) -> Cluster:
    """A cluster whose last change must be confirmed within a minute."""
    cluster = Cluster(tmp_path)
    asyncio.run(cluster.catch_up())
    asyncio.run(cluster.change("node0", cluster.with_vip("node0", "192.0.2.102"), "ops", "a test", confirm_s=60))
    return cluster


def loaded(cluster: Cluster) -> KeyedConfig:
    path = cluster.keepers["node0"].farm_toml
    known = KeyedConfig.load(path)
    return KeyedConfig(replace(known.config, state_dir=path.with_name("state")), known.ring)


def test_farmd_tells_its_engine_when_the_undo_is_due_and_knows_when_it_is_stuck(
    unconfirmed: Cluster, tmp_path: Path
) -> None:
    keeper, in_force = unconfirmed.keepers["node0"], loaded(unconfirmed)

    def configs() -> LocalConfigs:
        newest = loaded(unconfirmed)
        return LocalConfigs(in_force, newest, ConfigStore(tmp_path), None, undo=ConfigUndo.read(newest.config))

    assert 30 * 10**9 < configs().offer().undo_due_ns - boot_ns() <= 60 * 10**9

    before = keeper.archive.before(keeper.newest())
    assert before is not None
    keeper.archive.add(keeper.newest().taken_back(before))
    assert configs().offer().undo_due_ns <= boot_ns(), "the undo is archived, but its files are not in their place"

    asyncio.run(keeper._finish_install())
    assert configs().offer().undo_due_ns is None
    assert configs().offer().is_undo
    later_ns = boot_ns() + 2 * LATE_NS
    assert (configs().is_undo_stuck(boot_ns()), configs().is_undo_stuck(later_ns)) == (False, True)

    folder.put(unconfirmed.with_vip("node0", "192.0.2.103"), keeper.farm_toml)
    assert not configs().is_undo_stuck(later_ns), "what waits now is an edit"


@pytest.mark.parametrize("full", ["the state folder", "the folder of farm.toml"])
def test_a_server_that_cannot_write_the_undo_says_why(
    unconfirmed: Cluster, monkeypatch: pytest.MonkeyPatch, full: str
) -> None:
    keeper, late_s = unconfirmed.keepers["node0"], time.time() + 100
    monkeypatch.setattr(time, "time", lambda: late_s)
    if full == "the state folder":
        fill_disk(monkeypatch, keeper)
    else:
        refusal = FarmError("farm.toml", "it cannot be written: No space left on device", "See `df`")
        monkeypatch.setattr(folder, "put", Mock(side_effect=refusal))
    for _ in range(2):
        asyncio.run(keeper.take_back_unconfirmed())
    why, *more = (problem["text"] for problem in asyncio.run(api_of(keeper).show()).problems)
    assert why.endswith("No space left on device")
    assert ["should have undone" in text for text in more] == [True] * (full == "the state folder")
    assert sum("cannot undo revision 1" in text for _, text in unconfirmed.events) == 1


@pytest.mark.parametrize(
    ("unavailable", "step"),
    [
        ((), "See `farmctl status` on node3: make room"),
        ((Unavailability.UNATTENDED,), "`systemctl start farmd` on node3"),
    ],
)
def test_the_other_nodes_say_where_the_undo_is_stuck_and_what_helps(unavailable: Any, step: str) -> None:
    report = farms.report(VIEW)
    *others, third = report.peers
    peers = (*(replace(peer, config_ids=UNDONE) for peer in others), replace(third, unavailable=unavailable))
    status = farm_status(farms.config(), replace(report, peers=peers), report.at_ns, LocalFacts((), is_undo_stuck=True))
    problem = status["problems"][0]
    assert "the undo of the unconfirmed change is stuck on node3," in problem["text"]
    assert step in problem["next_step"]
