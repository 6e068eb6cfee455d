# SPDX-License-Identifier: Apache-2.0
"""What people said of nodes outlives a power loss; a drain that was only the way out does not."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from farmd.base.clock import boot_ns
from farmd.base.errors import Refused
from farmd.base.findings.catalogue.member_commands import COMMAND_OVERTAKEN
from farmd.cluster.engine.config_store import ConfigStore
from farmd.cluster.engine.report import EngineReport
from farmd.cluster.engine.requests import request_of
from farmd.cluster.protocol.asking import fold
from farmd.cluster.protocol.values.messages import Ask
from farmd.cluster.protocol.values.requests import Ready, RequestId, SetWeight
from farmd.cluster.protocol.values.settings import Overrides
from farmd.config.farm.values import FarmConfig
from farmd.config.module.values import ModuleConfig, ModuleMode, PairConfig
from farmd.daemon.membership.leave import Departure
from farmd.daemon.membership.saved_weights import SavedWeights
from farmd.daemon.runtime.engine_client import EngineClient
from farmd.model.cluster.nodes import BootId, MemberState, NodeId
from farmd.model.cluster.view import ConfigId, View, weights_table
from tests.unit import farms

ONE, TWO, THREE = farms.NODES
SET = weights_table({ONE: 100, TWO: 50, THREE: 1})
LEAVES = "node1 leaves the cluster now"


def mark_of(config: FarmConfig) -> Path:
    return config.state_dir / "departs"


class ObedientEngine(EngineClient):
    """Its view says at once what was asked for."""

    def __init__(self) -> None:
        self.said = farms.report(replace(farms.view(drained=frozenset({TWO})), weights=(SET, SET)))
        self.asked: list[str] = []
        self.leaving = False
        self.reports = 0

    @property
    def view(self) -> View:
        assert self.said.view is not None
        return self.said.view

    def goes_by_our_config(self, _: EngineReport) -> bool:
        return True

    async def report(self) -> EngineReport:
        self.reports += 1
        return self.said

    async def ask(self, _: str, **order: Any) -> None:
        self.asked.append(order["kind"])
        self.elsewhere(**order)

    def elsewhere(self, **order: Any) -> None:
        """The proposer carries an order out."""
        request = request_of({"member": ONE} | order)
        options = fold(self.view, (), [Ask(RequestId(ONE, BootId(1), 1), request)])
        self.said = replace(self.said, view=replace(self.view, drained=options.drained, departures=options.departures))


def keeper_of(config: FarmConfig, engine: ObedientEngine, wants_to_leave: Callable[[], bool] = bool) -> SavedWeights:
    return SavedWeights(config, engine, ConfigStore(config.state_dir), wants_to_leave)


@pytest.fixture
def engine() -> ObedientEngine:
    return ObedientEngine()


@pytest.fixture
def config(tmp_path: Path) -> FarmConfig:
    made = farms.config(tmp_path)
    made.state_dir.mkdir()
    return made


async def test_drains_and_weights_are_on_the_disk_but_not_who_has_a_database(tmp_path: Path) -> None:
    database = ModuleConfig("heavy", Path(), ModuleMode.MIRROR, pair=PairConfig(("node1", "node2"), ("/srv",)))
    config, engine = replace(farms.config(tmp_path), modules=(database,)), ObedientEngine()
    config.state_dir.mkdir()
    store = ConfigStore(config.state_dir)
    engine.elsewhere(kind="depart", member=THREE)
    assert engine.view.drained == {TWO, THREE}, "but node3 may be about to shut down, as all others"
    assert await keeper_of(config, engine)._save(engine.said)
    configured = weights_table(config.weights[1])
    assert store.overrides(farms.FILE) == Overrides(frozenset({TWO}), (SET, configured))
    assert store.overrides(ConfigId(1)) == Overrides(frozenset({TWO})), "another configuration has other groups"
    assert ConfigStore(tmp_path / "none").overrides(farms.FILE) == Overrides()


async def test_a_leave_goes_on_after_a_restart_of_farmd(config, engine) -> None:
    before, after = (Departure(engine, config, lambda *_: None) for _ in range(2))
    before.begin(0.5)
    await before.has_drained()
    assert before._task is not None
    before._task.cancel()
    keeper = keeper_of(config, engine, lambda: after.is_wanted)
    after.resume()
    await keeper._save(engine.said)
    assert after._task is not None
    await after._task
    assert engine.asked == ["depart", "leave"]
    assert engine.leaving
    assert not mark_of(config).exists()


@pytest.mark.parametrize("is_drained", [False, True])
def test_after_a_power_cut_during_a_leave_only_the_drain_of_a_person_is_left(config, engine, is_drained: bool) -> None:
    engine.elsewhere(kind="depart")
    if is_drained:
        engine.elsewhere(kind="drain")
    keeper = keeper_of(config, engine)
    assert not asyncio.run(keeper._save(engine.said))
    assert asyncio.run(keeper._save(engine.said))
    assert (ONE in engine.view.drained, engine.view.departures.waiting) == (is_drained, frozenset())


async def test_ready_ends_a_leave_that_still_waits_for_connections(config, engine) -> None:
    told: list[str] = []

    departure = Departure(engine, config, lambda kind, *_: told.append(kind))
    departure.begin(3)
    await asyncio.sleep(1)
    engine.elsewhere(kind="ready")
    assert departure._task is not None
    await departure._task
    assert list(departure.findings()) == []
    assert engine.asked == ["depart"]
    assert told == ["leave.failed"]
    assert not mark_of(config).exists()


async def test_a_leave_asks_the_engine_once_in_each_look_and_says_what_it_waits_for(config, engine) -> None:
    modules: list[str] = []

    departure = Departure(engine, config, lambda *_: None, lambda: frozenset(modules))
    departure.begin(10)
    while not engine.asked:  # noqa: ASYNC110
        await asyncio.sleep(0)
    assert engine.reports == 1
    (connections,) = departure.findings()
    assert re.fullmatch(r"node1 leaves .* its last connection ends, in (10|\d) s at the latest", connections.text)
    modules.append("job")
    (moving,) = departure.findings()
    assert re.fullmatch(r"node1 leaves .* its modules have moved, in (20|1\d) s at the latest", moving.text)


def leave(engine: ObedientEngine, config: FarmConfig, meanwhile: Callable[[], None], *, force: bool = False) -> str:
    """Order a leave, and let farmd start again after `meanwhile`. Returns what it has told."""
    told: list[str] = []

    async def scene() -> None:
        before, after = (Departure(engine, config, lambda _, text, *__: told.append(text)) for _ in range(2))
        before.begin(3600, force=force)
        await before.has_drained()
        assert before._task is not None
        before._task.cancel()
        boot, _, *forced = mark_of(config).read_text().split()
        mark_of(config).write_text(" ".join([boot, str(boot_ns()), *forced]))  # The hour has passed.
        meanwhile()
        after.resume()
        assert after._task is not None
        await after._task

    asyncio.run(scene())
    assert not mark_of(config).exists()
    return "".join(told)


def lose_node3(engine: ObedientEngine) -> None:
    *others, last = engine.said.peers
    engine.said = replace(engine.said, peers=(*others, replace(last, state=MemberState.FAILED)))


def test_a_leave_is_given_up_if_the_majority_has_come_to_need_this_node(config, engine) -> None:
    assert "1 of 3 voters would stay" in leave(engine, config, lambda: lose_node3(engine))
    assert engine.asked == ["depart", "stay"]
    assert engine.view.drained == {TWO}
    assert not engine.leaving


def test_a_leave_does_not_count_on_a_node_that_is_about_to_say_goodbye(config, engine) -> None:
    def node3_goes() -> None:
        engine.said = farms.report(replace(engine.view, members=frozenset({ONE, TWO})))
        asyncio.get_running_loop().call_later(1, lose_node3, engine)

    assert "1 of 3 voters would stay" in leave(engine, config, node3_goes)


async def test_a_leave_without_a_wait_does_not_count_on_a_node_whose_order_came_just_before(
    engine, tmp_path: Path
) -> None:
    engine.elsewhere(kind="depart", member=THREE)

    asyncio.get_running_loop().call_later(0.5, lose_node3, engine)
    departure = Departure(engine, farms.config(tmp_path), lambda *_: None)
    departure.begin(0)
    assert departure._task is not None
    await departure._task
    assert engine.asked == ["depart", "stay"]


def test_a_forced_leave_stays_forced_when_farmd_starts_again(config, engine) -> None:
    assert leave(engine, config, lambda: lose_node3(engine), force=True) == LEAVES
    assert engine.asked == ["depart", "leave"]


def test_ready_ends_a_leave_also_while_farmd_starts_again(config, engine) -> None:
    undrained = engine.said
    assert "`farmctl undrain`" in leave(engine, config, lambda: setattr(engine, "said", undrained))
    assert engine.asked == ["depart"]


def test_ready_ends_a_leave_that_waits_for_its_turn(config, engine) -> None:
    undrained = engine.said

    def ready_comes_late() -> None:
        engine.said = farms.report(replace(engine.view, members=frozenset({ONE, TWO})))
        asyncio.get_running_loop().call_later(0.8, setattr, engine, "said", undrained)

    assert "`farmctl undrain`" in leave(engine, config, ready_comes_late)
    assert engine.asked == ["depart"]


async def test_an_order_returns_only_when_the_engine_asks_no_more_though_its_view_has_said_so_all_along(engine) -> None:
    done = engine.said
    engine.said = replace(done, is_asking=True)

    asyncio.get_running_loop().call_later(0.2, setattr, engine, "said", done)
    assert await engine.submit(Ready(ONE)) == done.view
    assert not engine.said.is_asking


@pytest.mark.parametrize("then", [{"kind": "drain"}, {"kind": "ready", "member": TWO}])
@pytest.mark.parametrize("drained", [set(), {ONE}, {TWO, THREE}])
def test_a_ready_on_another_node_ends_a_leave_whatever_follows_it(
    config, engine, drained: set[NodeId], then: dict[str, Any]
) -> None:
    """Also if the `ready` ends no drain, because this node was the last one that served."""
    with_a_connection(engine, frozenset(drained))

    def ready() -> None:
        engine.elsewhere(kind="ready")
        engine.elsewhere(**then)

    assert "`farmctl undrain`" in leave(engine, config, ready)
    assert engine.asked == ["depart"]
    assert (ONE in engine.view.drained) == (then["kind"] == "drain")


def with_a_connection(engine: ObedientEngine, drained: frozenset[NodeId]) -> None:
    report = farms.report(farms.view(drained=drained))
    engine.said = replace(report, peers=(replace(report.peers[0], connections=1), *report.peers[1:]))


@pytest.mark.parametrize("drained", [{ONE}, {TWO, THREE}])
def test_a_leave_that_drains_nothing_waits_for_connections_and_outlasts_a_restart(
    config, engine, drained: set[NodeId]
) -> None:
    """A person has drained the node before. Or all others are drained, as by `--node all leave`."""
    with_a_connection(engine, frozenset(drained))

    def still_there() -> None:
        assert (engine.asked, engine.view.drained) == (["depart"], frozenset(drained))

    assert leave(engine, config, still_there) == LEAVES
    assert engine.asked == ["depart", "leave"]


def test_a_leave_writes_its_mark_when_the_disk_takes_it_again(tmp_path: Path) -> None:
    config, engine = farms.config(tmp_path), ObedientEngine()
    departure = Departure(engine, config, lambda *_: None)
    config.state_dir.touch()  # Nothing can be written below a file.
    asyncio.run(departure._poll_drain(engine.said))
    config.state_dir.unlink()
    config.state_dir.mkdir()
    asyncio.run(departure._poll_drain(engine.said))
    assert mark_of(config).exists()


@pytest.mark.parametrize("is_asking", [False, True])
def test_an_order_that_no_view_shows_is_said_to_wait_only_while_the_engine_asks(
    engine, monkeypatch: pytest.MonkeyPatch, is_asking: bool
) -> None:
    monkeypatch.setattr("farmd.daemon.runtime.engine_client.PROMPT_NS", 50_000_000)
    engine.said = replace(engine.said, is_asking=is_asking)
    order = engine.submit(SetWeight(ONE, 7, None))
    if is_asking:
        assert asyncio.run(order) is None
    else:
        with pytest.raises(Refused, check=COMMAND_OVERTAKEN.matches):
            asyncio.run(order)
