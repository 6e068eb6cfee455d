# SPDX-License-Identifier: Apache-2.0
"""A drill: a module goes to its other node and back, and the event says how long its clients waited."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from farmd.base.errors import FarmError, NotFound, Refused
from farmd.client import Answer
from farmd.daemon.api import server
from farmd.daemon.planned_work import drills
from farmd.daemon.planned_work.drills import Drills
from farmd.model.runtime.callers import ANONYMOUS, Caller
from tests.unit.fake_farmd import FakeFarmd
from tests.unit.interfaces.console.browsing import send
from tests.unit.waiting import in_background

PAUSE_MS = 250

YES = b'{"yes": true}'


class ClusterOfThree:
    """Two nodes have the module. The one that hands over says how long it got no answer."""

    def __init__(self) -> None:
        self.states = {"node1": "PRIM", "node2": "SECOND"}
        self.swapped: list[str] = []
        self.timed = {"asked": "192.0.2.1:5432", "running": False, "pause_ms": PAUSE_MS, "trouble": ""}
        self.troubles = dict.fromkeys(self.states, "")
        self.serving, self.refuses = True, ""
        self.problems: dict[str, list[dict[str, str]]] = {}
        self.is_well = True
        self.unreplicated: list[dict[str, str]] = []

    async def call(
        self,
        node: str,
        method: str,
        path: str,
        *_: Mapping[str, Any],
        within_s: float = 5.0,
        caller: Caller = ANONYMOUS,
    ) -> Answer[Any]:
        assert method == "GET" or caller.name.startswith("a drill by "), "stories name who gave the order"
        if path == "/v1/modules/db":
            return Answer({"serving": self.serving and self.states[node] == "PRIM"}, node, "", (), {})
        if path == "/v1/modules/db/footprint":
            return Answer({"problems": [], "unreplicated": self.unreplicated}, node, "", (), {})
        if path == "/v1/status":
            return Answer({"problems": self.problems[node]}, node, "", (), {})
        if node == self.refuses:
            raise Refused("module db", "its peer is drained", "")
        assert (path, self.states[node]) == ("/v1/drills/db/swap", "PRIM" if method == "POST" else "SECOND")
        if method == "POST" and not any(self.troubles.values()):
            self.swapped.append(node)
            self.states = {name: "SECOND" if name == node else "PRIM" for name in self.states}
        return Answer(self.timed, node, "", (), {})

    async def call_all(self, method: str, path: str) -> dict[str, Answer[Any] | FarmError]:
        both = {"readiness": "Ready", "serving": self.is_well}
        has = {
            name: Answer({**both, "state": state, "trouble": self.troubles[name]}, name, "", (), {})
            for name, state in self.states.items()
        }
        return {**has, "node3": NotFound("module db", "there is no such module", "")}


async def test_a_drill_goes_there_and_back_and_tells_both_pauses(tmp_path: Path) -> None:
    cluster = ClusterOfThree()
    told: asyncio.Queue[tuple[str, Any]] = asyncio.Queue()
    file = tmp_path / "drills.json"

    def made() -> Drills:
        return Drills(cluster, lambda kind, _, data=None: told.put_nowait((kind, data)), file)  # type: ignore[arg-type]

    desk = made()
    app = server.build(FakeFarmd(tmp_path / "farmd"), desk.routes)

    async with asyncio.timeout(30):
        refusal = json.loads((await send(app, "POST", "/v1/drills/db", {}))[2])
        assert refusal["data"]["finding"] == "consent-needed"
        assert (await send(app, "POST", "/v1/drills/db", {}, YES))[0] == 200
        assert (await send(app, "POST", "/v1/drills/db", {}, YES))[0] == 409  # One at a time.
        async with in_background(desk.run()):
            assert await told.get() == ("module.drilled", {"module": "db", "pauses_ms": [PAUSE_MS, PAUSE_MS]})

        (last,) = (await made().show()).data
        assert (last["module"], last["good"]) == ("db", True), "farmd knows it after a restart"
        assert last["text"].endswith(f"clients waited {PAUSE_MS} ms and {PAUSE_MS} ms for an answer at 192.0.2.1:5432")

        cluster.is_well = False
        assert (await send(app, "POST", "/v1/drills/db", {}, YES))[0] == 409  # PRIM (Ready), but it crashes.

        cluster.is_well, cluster.states["node2"] = True, "WAIT"
        assert (await send(app, "POST", "/v1/drills/db", {}, YES))[0] == 409  # Nobody could take over.
    assert cluster.swapped == ["node1", "node2"]


@pytest.mark.parametrize("standby", [False, True])
async def test_no_drill_passes_with_data_outside_the_mirror(tmp_path: Path, standby: bool) -> None:
    cluster = ClusterOfThree()
    cluster.problems["node2"] = []
    cluster.unreplicated = [{"text": "db has written /srv/other/db", "next_step": "Mirror it"}]
    events: list[tuple[str, str]] = []
    drills = Drills(cluster, lambda kind, text, _=None: events.append((kind, text)), tmp_path / "drills.json")
    app = server.build(FakeFarmd(tmp_path / "farmd"), drills.routes)

    await send(
        app, "POST", "/v1/drills/db", {"content-type": "application/json"}, b'{"standby": true}' if standby else YES
    )
    await drills.step()

    ((kind, text),) = events
    assert (kind.endswith("_failed"), "/srv/other/db" in text, cluster.swapped) == (True, True, [])


@pytest.mark.parametrize(
    ("of_client", "of_module", "said"),
    [
        ("nothing listens", "", "it does not answer node1: nothing listens"),
        ("", "stopped for good", "on node2 it stopped for good"),
    ],
)
def test_a_drill_fails_and_says_why(tmp_path: Path, of_client: str, of_module: str, said: str) -> None:
    cluster = ClusterOfThree()
    cluster.timed["trouble"], cluster.troubles["node2"] = of_client, of_module
    assert said in failure(cluster, tmp_path)


@pytest.mark.parametrize(
    ("serving", "said"), [(True, "See the firewall of node2"), (False, "it does not answer node1: silence")]
)
def test_a_drill_without_an_answer_moves_the_module_back_and_ends_early_only_if_it_is_well(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, serving: bool, said: str
) -> None:
    monkeypatch.setattr(drills, "_REACH_S", 0.1)
    monkeypatch.setattr(drills, "_ANSWER_S", 0.5)
    cluster = ClusterOfThree()
    cluster.timed |= {"running": True, "trouble": "silence"}
    cluster.serving = serving
    text = failure(cluster, tmp_path)
    assert f"{said}. The drill has moved it back to node1. Now node1 is PRIMARY" in text
    assert "switchover" not in text


def test_a_drill_that_cannot_move_the_module_back_names_the_command(tmp_path: Path) -> None:
    cluster = ClusterOfThree()
    cluster.timed["trouble"], cluster.refuses = "silence", "node2"
    text = failure(cluster, tmp_path)
    assert "silence. The drill could not move it back: its peer is drained" in text
    assert text.endswith("run `farmctl switchover db` on node2")


def failure(cluster: ClusterOfThree, tmp_path: Path) -> str:
    """Run a drill that must fail, and return what it says."""
    told: asyncio.Queue[tuple[str, str]] = asyncio.Queue()
    desk = Drills(cluster, lambda kind, text, _=None: told.put_nowait((kind, text)), tmp_path / "drills.json")  # type: ignore[arg-type]

    async def story() -> tuple[str, str]:
        await send(server.build(FakeFarmd(tmp_path / "farmd"), desk.routes), "POST", "/v1/drills/db", {}, YES)
        async with in_background(desk.run()):
            return await told.get()

    kind, text = asyncio.run(asyncio.wait_for(story(), 30))
    assert kind == "module.drill_failed"
    return text


@pytest.mark.parametrize(
    ("module", "severity", "code"), [("db", "error", 409), ("db", "warning", 200), ("web", "error", 200)]
)
def test_a_standby_with_a_known_error_passes_no_drill(tmp_path: Path, module: str, severity: str, code: int) -> None:
    cluster: Any = ClusterOfThree()
    cluster.problems["node2"] = [{"module": module, "severity": severity, "text": "port taken", "next_step": "Free it"}]
    app = server.build(FakeFarmd(tmp_path / "farmd"), Drills(cluster, Mock(), tmp_path / "drills.json").routes)
    assert asyncio.run(send(app, "POST", "/v1/drills/db", {}, b'{"standby": true}'))[0] == code
