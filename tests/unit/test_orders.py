# SPDX-License-Identifier: Apache-2.0
"""What people said of nodes outlives a power loss; a drain that was only the way out does not."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any, cast

import pytest

from farmd.base.errors import Refused
from farmd.cluster.engine.configstore import ConfigStore
from farmd.cluster.engine.report import EngineReport
from farmd.cluster.protocol.settings import Orders
from farmd.config.farmconfig import FarmConfig
from farmd.config.module import ModuleConfig, ModuleMode, PairConfig
from farmd.daemon.departure import Departure, mark_of
from farmd.daemon.orderkeeper import OrderKeeper
from farmd.daemon.requesting import carry_out
from farmd.daemon.supervisor import EngineSupervisor
from farmd.model.nodes import MemberState, NodeId
from farmd.model.view import ConfigId, weights_table
from tests.unit import farms

ONE, TWO, THREE = farms.NODES
SET = weights_table({ONE: 100, TWO: 50})


class ObedientEngine:
    """Its view says at once what was asked for."""

    def __init__(self) -> None:
        self.said = farms.report(replace(farms.view(drained=frozenset({TWO})), weights=(SET, SET)))
        self.asked: list[str] = []
        self.leaving = False
        self.reports = 0

    def goes_by_our_config(self, _: EngineReport) -> bool:
        return True

    async def report(self) -> EngineReport:
        self.reports += 1
        return self.said

    async def ask(self, _: str, kind: str, **__: Any) -> None:
        view = self.said.view
        assert view is not None
        self.asked.append(kind)
        drained = view.drained | {ONE} if kind == "drain" else view.drained - {ONE}
        self.said = replace(self.said, view=replace(view, drained=drained))


def test_drains_and_weights_are_on_the_disk_but_not_who_has_a_database(tmp_path: Path) -> None:
    database = ModuleConfig("heavy", Path(), ModuleMode.MIRROR, pair=PairConfig(("node1", "node2"), ("/srv",)))
    config, store = replace(farms.config(tmp_path), modules=(database,)), ConfigStore(tmp_path)
    keeper = OrderKeeper(config, cast(EngineSupervisor, ObedientEngine()), store)
    report = asyncio.run(ObedientEngine().report())
    assert not asyncio.run(keeper._look(report))
    assert not store.orders(farms.FILE).drained, "it may be about to shut down, as all others"
    keeper._since_s[TWO] -= 60
    assert asyncio.run(keeper._look(report))
    configured = weights_table(config.weights[1])
    assert store.orders(farms.FILE) == Orders(frozenset({TWO}), (SET, configured))
    assert store.orders(ConfigId(1)) == Orders(frozenset({TWO})), "another configuration has other groups"
    assert ConfigStore(tmp_path / "none").orders(farms.FILE) == Orders()


def test_a_leave_goes_on_after_a_restart_of_farmd(tmp_path: Path) -> None:
    config, engine = farms.config(tmp_path), ObedientEngine()
    config.state_dir.mkdir()
    supervisor = cast(EngineSupervisor, engine)

    async def scene() -> None:
        before, after = (Departure(supervisor, config, lambda *_: None) for _ in range(2))
        before.begin(0.5)
        while not engine.asked:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        assert before._task is not None
        before._task.cancel()
        keeper = OrderKeeper(config, supervisor, ConfigStore(config.state_dir))
        after.go_on()
        await keeper._look(engine.said)
        assert after._task is not None
        await after._task

    asyncio.run(scene())
    assert engine.asked == ["drain", "leave"]
    assert engine.leaving
    assert not mark_of(config).exists()


def test_a_node_that_was_to_leave_and_lost_its_power_is_not_drained_for_good(tmp_path: Path) -> None:
    config, engine = farms.config(tmp_path), ObedientEngine()
    config.state_dir.mkdir()
    supervisor = cast(EngineSupervisor, engine)
    asyncio.run(Departure(supervisor, config, lambda *_: None)._is_free(engine.said))
    store = ConfigStore(config.state_dir)
    store.write_orders(farms.FILE, Orders(frozenset({TWO})))
    keeper = OrderKeeper(config, supervisor, store)
    assert not asyncio.run(keeper._look(engine.said))
    assert engine.asked == ["drain", "ready"]
    assert asyncio.run(keeper._look(engine.said))

    asyncio.run(engine.ask("request", "drain"))  # by a person
    again = OrderKeeper(config, supervisor, store)
    asyncio.run(again._look(engine.said))
    assert engine.asked == ["drain", "ready", "drain"]


def test_ready_ends_a_leave_that_still_waits_for_connections(tmp_path: Path) -> None:
    config, engine = farms.config(tmp_path), ObedientEngine()
    config.state_dir.mkdir()
    told: list[str] = []

    async def scene() -> None:
        departure = Departure(cast(EngineSupervisor, engine), config, lambda kind, *_: told.append(kind))
        departure.begin(3)
        await asyncio.sleep(1)
        await engine.ask("request", "ready")
        assert departure._task is not None
        await departure._task
        assert list(departure.problems()) == []

    asyncio.run(scene())
    assert engine.asked == ["drain", "ready"]
    assert told == ["leave.failed"]
    assert not mark_of(config).exists()


def test_a_leave_asks_the_engine_once_in_each_look_and_says_what_it_waits_for(tmp_path: Path) -> None:
    config, engine = farms.config(tmp_path), ObedientEngine()
    config.state_dir.mkdir()
    modules: list[str] = []

    async def scene() -> None:
        departure = Departure(cast(EngineSupervisor, engine), config, lambda *_: None, lambda: modules)
        departure.begin(10)
        while not engine.asked:  # noqa: ASYNC110
            await asyncio.sleep(0)
        assert engine.reports == 1
        (connections,) = departure.problems()
        assert re.fullmatch(
            r"node1 leaves .* its last connection ends, in (10|\d) s at the latest", connections["text"]
        )
        modules.append("job")
        (moving,) = departure.problems()
        assert re.fullmatch(r"node1 leaves .* its modules have moved, in (20|1\d) s at the latest", moving["text"])

    asyncio.run(scene())


def leave(engine: ObedientEngine, config: FarmConfig, meanwhile: Callable[[], None], *, force: bool = False) -> str:
    """Order a leave, and let farmd start again after `meanwhile`. Returns what it has told."""
    told: list[str] = []
    config.state_dir.mkdir()

    async def scene() -> None:
        supervisor = cast(EngineSupervisor, engine)
        before, after = (Departure(supervisor, config, lambda _, text, *__: told.append(text)) for _ in range(2))
        before.begin(0.3, force=force)
        await before.has_drained()
        assert before._task is not None
        before._task.cancel()
        meanwhile()
        after.go_on()
        assert after._task is not None
        await after._task

    asyncio.run(scene())
    assert not mark_of(config).exists()
    return "".join(told)


def lose_node3(engine: ObedientEngine) -> None:
    *others, last = engine.said.peers
    engine.said = replace(engine.said, peers=(*others, replace(last, state=MemberState.FAILED)))


def test_a_leave_is_given_up_if_the_majority_has_come_to_need_this_node(tmp_path: Path) -> None:
    engine = ObedientEngine()
    assert "1 of 3 voters would stay" in leave(engine, farms.config(tmp_path), lambda: lose_node3(engine))
    assert engine.asked == ["drain", "ready"]
    assert not engine.leaving


def test_a_leave_does_not_count_on_a_node_that_is_about_to_say_goodbye(tmp_path: Path) -> None:
    engine = ObedientEngine()

    def node3_goes() -> None:
        engine.said = farms.report(farms.view(frozenset({ONE, TWO}), drained=frozenset({ONE})))
        asyncio.get_running_loop().call_later(1, lose_node3, engine)

    assert "1 of 3 voters would stay" in leave(engine, farms.config(tmp_path), node3_goes)


def test_a_forced_leave_stays_forced_when_farmd_starts_again(tmp_path: Path) -> None:
    engine = ObedientEngine()
    assert leave(engine, farms.config(tmp_path), lambda: lose_node3(engine), force=True) == ""
    assert engine.asked == ["drain", "leave"]


def test_ready_ends_a_leave_also_while_farmd_starts_again(tmp_path: Path) -> None:
    engine = ObedientEngine()
    undrained = engine.said
    assert "`farmctl ready`" in leave(engine, farms.config(tmp_path), lambda: setattr(engine, "said", undrained))
    assert engine.asked == ["drain"]


def test_ready_ends_a_leave_that_waits_for_its_turn(tmp_path: Path) -> None:
    engine = ObedientEngine()
    undrained = engine.said

    def ready_comes_late() -> None:
        engine.said = farms.report(farms.view(frozenset({ONE, TWO}), drained=frozenset({ONE})))
        asyncio.get_running_loop().call_later(0.8, setattr, engine, "said", undrained)

    assert "`farmctl ready`" in leave(engine, farms.config(tmp_path), ready_comes_late)
    assert engine.asked == ["drain"]


def test_a_drain_that_was_ordered_during_a_leave_outlasts_restarts_and_a_power_loss(tmp_path: Path) -> None:
    config, engine = farms.config(tmp_path), ObedientEngine()
    config.state_dir.mkdir()
    supervisor = cast(EngineSupervisor, engine)

    async def scene() -> None:
        before, after = (Departure(supervisor, config, lambda *_: None) for _ in range(2))
        before.begin(10)
        while not engine.asked:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        await before.keep_drain()
        after.go_on()
        assert after.is_waiting
        assert not after._drained_by_us

    asyncio.run(scene())
    mark_of(config).write_text("earlier" + mark_of(config).read_text())
    asyncio.run(OrderKeeper(config, supervisor, ConfigStore(config.state_dir))._look(engine.said))
    assert engine.asked == ["drain"]


def test_an_order_returns_only_when_the_engine_asks_no_more_though_its_view_has_said_so_all_along() -> None:
    engine = ObedientEngine()
    done = engine.said
    engine.said = replace(done, is_asking=True)

    async def scene() -> None:
        asyncio.get_running_loop().call_later(0.2, setattr, engine, "said", done)
        assert await carry_out(cast(EngineSupervisor, engine), kind="ready", member=ONE) == done.view
        assert not engine.said.is_asking

    asyncio.run(scene())


@pytest.mark.parametrize("is_drained_again", [False, True])
def test_a_ready_on_another_node_ends_a_leave_before_its_second_look(tmp_path: Path, is_drained_again: bool) -> None:
    config, engine = farms.config(tmp_path), ObedientEngine()
    config.state_dir.mkdir()

    async def scene() -> None:
        departure = Departure(cast(EngineSupervisor, engine), config, lambda *_: None)
        departure.begin(1)
        assert await departure.has_drained()
        assert departure._task is not None
        assert engine.said.view is not None
        departure.note_ready(engine.said.view.epoch - 1)
        await asyncio.sleep(0)
        assert not departure._task.done(), "that `ready` was before the order to leave"
        if is_drained_again:
            departure.note_ready(engine.said.view.epoch + 1)
        else:
            await engine.ask("request", "ready")
        await asyncio.wait([departure._task])

    asyncio.run(scene())
    assert engine.asked == (["drain"] if is_drained_again else ["drain", "ready"])


def with_a_connection(engine: ObedientEngine, drained: frozenset[NodeId]) -> None:
    report = farms.report(farms.view(drained=drained))
    engine.said = replace(report, peers=(replace(report.peers[0], connections=1), *report.peers[1:]))


@pytest.mark.parametrize("drained", [{ONE}, {TWO, THREE}])
def test_a_leave_that_drains_nothing_waits_for_connections_and_outlasts_a_restart(
    tmp_path: Path, drained: set[NodeId]
) -> None:
    """A person has drained the node before. Or all others are drained, as by `--node all leave`."""
    engine = ObedientEngine()
    with_a_connection(engine, frozenset(drained))

    def still_there() -> None:
        assert engine.asked == []

    assert leave(engine, farms.config(tmp_path), still_there) == ""
    assert engine.asked == ["leave"]


def test_a_leave_ends_its_drain_if_all_others_were_drained_at_the_same_moment(tmp_path: Path) -> None:
    engine = ObedientEngine()
    departure = Departure(cast(EngineSupervisor, engine), farms.config(tmp_path), lambda *_: None)
    asyncio.run(departure._is_free(engine.said))
    with_a_connection(engine, frozenset(farms.NODES))
    for _ in range(2):
        assert not departure._is_taken_back(engine.said)
        assert not asyncio.run(departure._is_free(engine.said))
    assert engine.asked == ["drain", "ready"]


def test_a_leave_writes_its_mark_when_the_disk_takes_it_again(tmp_path: Path) -> None:
    config, engine = farms.config(tmp_path), ObedientEngine()
    departure = Departure(cast(EngineSupervisor, engine), config, lambda *_: None)
    config.state_dir.touch()  # Nothing can be written below a file.
    asyncio.run(departure._is_free(engine.said))
    config.state_dir.unlink()
    config.state_dir.mkdir()
    asyncio.run(departure._is_free(engine.said))
    assert mark_of(config).exists()


@pytest.mark.parametrize("is_asking", [False, True])
def test_an_order_that_no_view_shows_is_said_to_wait_only_while_the_engine_asks(
    monkeypatch: pytest.MonkeyPatch, is_asking: bool
) -> None:
    monkeypatch.setattr("farmd.daemon.requesting.PROMPT_NS", 50_000_000)
    engine = ObedientEngine()
    engine.said = replace(engine.said, is_asking=is_asking)
    order = carry_out(cast(EngineSupervisor, engine), kind="weight", member=ONE, weight=7, group=None)
    if is_asking:
        assert asyncio.run(order) is None
    else:
        with pytest.raises(Refused, match="another order has replaced it"):
            asyncio.run(order)
