# SPDX-License-Identifier: Apache-2.0
"""Weights that farmd changes by itself, beside those that people set."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from typing import Any, cast
from unittest.mock import AsyncMock, Mock

import pytest

from farmd.base.errors import FarmError
from farmd.base.files.writer import PatientWriter
from farmd.cluster.engine.report import EngineReport
from farmd.config.module.values import AllFail, ModuleConfig, ModuleMode, PairConfig
from farmd.daemon.modules.shares import ModuleShares
from farmd.daemon.policy.eligibility import MET, unknown
from farmd.daemon.runtime.eligibility import Eligibility
from farmd.daemon.runtime.engine import EngineSupervisor
from farmd.daemon.runtime.engine_client import EngineClient
from farmd.daemon.runtime.weights import OwnWeights, WeightLimit
from farmd.model.cluster.unavailability import Unavailability
from farmd.model.cluster.view import weights_table
from tests.unit import farms
from tests.unit.fake_engine import FakeEngine
from tests.unit.hurried_loop import in_hurried_loop

ME, GROUP = farms.NODES[0], 1
SLOW = ModuleConfig("heavy", Path(), slow_start_s=0.4)
REFUSES = ModuleConfig("heavy", Path(), when_all_fail=AllFail.REFUSE)
DATABASE = ModuleConfig("heavy", Path(), ModuleMode.MIRROR, pair=PairConfig(("node1", "node2"), ("/srv/db",)))
AWAY = FarmError("the store", "it does not answer", "Wait")


class Weights(EngineClient):
    """An engine that does what it is asked for."""

    def __init__(self, folder: Path) -> None:
        self.said = farms.report(farms.view())
        self.folder = folder
        self.others_serve = True
        self.shares = self.farmd()

    def note(self, _: str, others_serve: bool) -> None:
        self.others_serve = others_serve

    def farmd(self) -> ModuleShares:
        """One that has just started."""
        self.eligibility = Eligibility(farms.config(self.folder), self)
        self.weights = OwnWeights(farms.config(self.folder), self, self.eligibility)
        self.shares = ModuleShares(
            farms.config(self.folder), self, self.eligibility, self.weights, {}, lambda *_, **__: None, self.note
        )
        return self.shares

    def goes_by_our_config(self, _):
        return True

    async def report(self) -> EngineReport:
        return self.said

    async def ask(self, what: str, **arguments: Any) -> None:
        if what == "request":
            self.set(arguments["weight"])
        else:
            mine, *others = self.said.peers
            why = Unavailability.NOT_WELL if arguments["there"] else Unavailability.NONE
            self.said = replace(self.said, peers=(replace(mine, unavailable=(Unavailability.NONE, why)), *others))

    def set(self, weight: int) -> None:
        view = self.said.view
        assert view is not None
        table = weights_table(dict.fromkeys(farms.NODES, 100) | {ME: weight})
        self.said = replace(self.said, view=replace(view, weights=(view.weights[0], table)))

    async def poll(self) -> int:
        """This node's weight after two looks."""
        for _ in range(2):
            await self.shares._apply_intent(GROUP, self.shares._intents["heavy"], self.said)
            await self.weights.poll()
        assert self.said.view is not None
        return self.said.view.weights[GROUP][ME]


@pytest.fixture(autouse=True)
def _quick_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    """The next farmd begins at once here. It must find what the last one wrote, however busy the disk is."""
    monkeypatch.setattr(PatientWriter, "do", lambda _, action: action())


@in_hurried_loop
async def test_a_slow_start_ends_at_the_weight_that_people_set(tmp_path: Path) -> None:
    engine = Weights(tmp_path)
    (tmp_path / "state").mkdir()
    engine.shares.set_serving(SLOW, True, "", is_commanded=False)
    engine.set(50)
    assert await engine.poll() == 50, "a person's weight looks like a step"
    engine.set(100)
    engine.shares.set_serving(SLOW, False, "", is_commanded=False)
    engine.shares.set_serving(SLOW, True, "", is_commanded=False)
    assert await engine.poll() < 100
    engine.farmd().set_serving(SLOW, True, "", is_commanded=False)
    assert await engine.poll() == 100, "another farmd ends what the last one began"
    engine.set(40)
    engine.shares.set_serving(SLOW, True, "", is_commanded=False)
    assert await engine.poll() < 40
    await asyncio.sleep(2 * SLOW.slow_start_s)
    assert await engine.poll() == 40


@in_hurried_loop
async def test_the_lowest_limit_counts_below_a_weight_that_a_person_sets_meanwhile(tmp_path):
    engine = Weights(tmp_path)
    engine.shares.set_serving(SLOW, True, "", is_commanded=False)
    engine.weights.limit(GROUP, "check", WeightLimit(50, "it says so"))
    engine.weights.limit(GROUP, "traffic", WeightLimit(2, "it is slow"))
    assert await engine.poll() == 2
    engine.set(20)
    assert await engine.poll() == 20, "the command must see its weight"
    await asyncio.sleep(1)
    assert await engine.poll() == 1
    assert (await engine.weights.show()).data == [
        {"group": "heavy", "weight": 1, "ceiling": 20, "reason": "it is slow"}
    ]
    engine.weights.limit(GROUP, "traffic", None)
    assert await engine.poll() == 10
    engine.weights.limit(GROUP, "check", None)
    assert await engine.poll() == 20


async def test_where_clients_are_refused_a_weight_of_nought_that_a_person_set_stays(tmp_path: Path) -> None:
    engine = Weights(tmp_path)
    engine.shares.set_serving(REFUSES, True, "", is_commanded=False)
    engine.set(0)
    assert await engine.poll() == 0
    engine.set(70)
    engine.shares.set_serving(REFUSES, False, "", is_commanded=False)
    assert await engine.poll() == 0
    engine.shares.set_serving(REFUSES, True, "", is_commanded=False)
    assert await engine.poll() == 70


async def test_a_module_learns_when_no_other_node_serves_its_clients(tmp_path: Path) -> None:
    engine = Weights(tmp_path)
    engine.shares.set_serving(SLOW, True, "", is_commanded=False)
    await engine.poll()
    assert engine.others_serve
    ill = (Unavailability.NONE, Unavailability.NOT_WELL)
    engine.said = replace(engine.said, peers=tuple(replace(peer, unavailable=ill) for peer in engine.said.peers))
    await engine.poll()
    assert not engine.others_serve


async def test_a_farmd_that_begins_does_not_say_that_clients_moved(tmp_path: Path) -> None:
    told: list[str] = []
    engine = cast(EngineSupervisor, Weights(tmp_path))

    def tell(name: str, kind: str, text: str, **_: object) -> None:
        told.append(text)

    shares = ModuleShares(farms.config(tmp_path), engine, Mock(), Mock(), {}, tell, lambda *_: None)
    shares.set_serving(SLOW, False, "the module is STOP (Transient)", is_commanded=False)
    assert told == []
    shares.set_serving(SLOW, True, "", is_commanded=False)
    assert told == ["takes its share of the clients"]


async def test_a_module_that_begins_while_the_engine_is_asked_for_another_gets_its_share(tmp_path: Path) -> None:
    asked: list[int] = []

    class Busy(Weights):
        async def ask(self, what: str, **arguments: Any) -> None:
            await super().ask(what, **arguments)
            if not asked:
                self.shares.set_serving(ModuleConfig("default", Path()), False, "", is_commanded=False)
            asked.append(arguments["group"])
            await asyncio.sleep(0)

    engine = Busy(tmp_path)
    engine.shares.set_serving(ModuleConfig("heavy", Path()), False, "", is_commanded=False)
    running = asyncio.create_task(engine.shares.run())
    await asyncio.wait([running], timeout=0.05)
    running.cancel()
    assert set(asked) == {0, GROUP}


@pytest.mark.parametrize(
    ("register", "other_has_them", "takes"),
    [(False, True, True), (True, True, False), (True, False, False), (AWAY, True, False), (AWAY, False, True)],
)
@pytest.mark.parametrize("has_rival", [False, True])
async def test_a_primary_takes_the_clients_only_if_the_other_node_has_not_taken_over(
    tmp_path: Path, register: bool | FarmError, other_has_them: bool, takes: bool, has_rival: bool
) -> None:
    view, asked = farms.view(), AsyncMock()
    table = weights_table(dict.fromkeys(farms.NODES, 0) | {farms.NODES[1]: 100 * other_has_them})
    report = farms.report(replace(view, weights=(view.weights[0], table)))
    engine = FakeEngine(report, asked)
    pair = Mock(
        readiness=Mock(is_replaced=AsyncMock(side_effect=[register])), has_rival=AsyncMock(return_value=has_rival)
    )
    shares = ModuleShares(farms.config(tmp_path), engine, Mock(), Mock(), {"heavy": pair}, Mock(), Mock())
    shares.set_serving(DATABASE, True, "", is_commanded=False)
    await shares._apply_intent(GROUP, shares._intents["heavy"], report)
    await shares._tasks.wait()
    takers = [call.kwargs["member"] for call in asked.call_args_list if call.kwargs["weight"]]
    assert takers == [ME] * (takes and not (has_rival and other_has_them))


def test_a_module_without_clients_tells_when_it_is_well_again(tmp_path: Path) -> None:
    """Else the story of its restart would say for ever that it is not."""
    told: list[object] = []
    shares = ModuleShares(
        farms.config(tmp_path), AsyncMock(), Mock(), Mock(), {}, lambda *said, **_: told.append(said), lambda *_: None
    )
    for serves in (True, False, True):  # At first farmd finds it running.
        shares.set_serving(replace(DATABASE, name="guest"), serves, "", is_commanded=False)
    assert told == [("guest", "module.share", "is healthy")]


def test_a_second_primary_does_not_take_the_clients_while_the_first_restarts(tmp_path: Path) -> None:
    shares, view = (
        ModuleShares(farms.config(tmp_path), AsyncMock(), Mock(), Mock(), {}, lambda *_, **__: None, lambda *_: None),
        farms.view(),
    )

    async def yields(weight_there: int, *, has_rival: bool) -> bool:
        shares.set_serving(DATABASE, True, "", is_commanded=False)
        shares._pairs["heavy"] = Mock(has_rival=AsyncMock(return_value=has_rival))
        table = weights_table({farms.NODES[1]: weight_there})
        return await shares._yields_to_rival(
            GROUP, "heavy", farms.report(replace(view, weights=(view.weights[0], table)))
        )

    steps = [(0, True), (100, True), (100, False), (0, True), (0, False)]
    assert [asyncio.run(yields(weight, has_rival=rival)) for weight, rival in steps] == [False, *[True] * 3, False]


async def test_old_files_count_as_a_failure_where_clients_are_refused(tmp_path: Path) -> None:
    engine = Weights(tmp_path)
    engine.shares.set_serving(REFUSES, True, "", is_commanded=False)
    engine.eligibility.report(GROUP, "files", unknown("farmd has just started"))
    assert await engine.poll() == 100, "a farmd that does not know yet moves no client"
    await engine.ask("hinder", there=True)
    assert await engine.poll() == 0
    engine.eligibility.report(GROUP, "files", MET)
    assert await engine.poll() == 100
