# SPDX-License-Identifier: Apache-2.0
"""Commands of `farmctl module` end well only if their aim is reached."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from unittest.mock import MagicMock, Mock

import pytest

from farmd.base.errors import PeerError
from farmd.base.findings.catalogue.operations import (
    MODULE_TIMED_OUT_WITH_REMEDY,
    SWITCHOVER_CAME_BACK,
    SWITCHOVER_DID_NOT_START,
    SWITCHOVER_NOT_HEALTHY,
    SWITCHOVER_NOT_LEFT,
)
from farmd.client import Answer
from farmd.control.operations.module_changes.module_condition import condition
from farmd.interfaces.cli.errors import ExitCode
from farmd.interfaces.cli.logs import logs as output
from farmd.interfaces.cli.module.commands import pause, start, swap
from farmd.interfaces.cli.module_text import checks_table
from farmd.interfaces.cli.session import Session
from tests.raising import raises_kind

SESSION = Session(Path())
PRIM: dict[str, Any] = {"name": "db", "peer": "node2", "state": "PRIM", "readiness": "Ready", "serving": True}
PRIM |= {"trouble": "", "waits_for": "", "checks": []}
SECOND = PRIM | {"state": "SECOND", "serving": False}
STARTS = SECOND | {"state": "WAIT", "readiness": "Transient"}
WAITS = STARTS | {"readiness": "NotReady", "waits_for": "192.0.2.1 does not answer"}
GAVE_UP = WAITS | {"state": "STOP", "trouble": "stopped for good: mariadb ended with status 1"}


class NodeSays:
    """What a farmd says of the module, one thing at each question, and the last for ever. Nothing: it is silent."""

    def __init__(self, said: list[dict[str, Any]]) -> None:
        self._said = said

    def module(self, _: str) -> Answer[Any]:
        if not self._said or "state" not in self._said[0]:
            raise PeerError("node2", "it takes no orders", "")
        return Answer(self._said.pop(0) if self._said[1:] else self._said[0], "node1", "", (), {})

    def order_module(self, *_: object) -> Answer[Any]:
        return Answer({"text": "ordered"}, "", "", (), {})


def nodes_say(monkeypatch: pytest.MonkeyPatch, here: list[dict[str, Any]], there: list[dict[str, Any]]) -> None:
    nodes = {None: NodeSays(here), "node2": NodeSays([one | {"peer": "node1"} for one in there])}
    monkeypatch.setattr(Session, "client", lambda session: nodes[session.node])
    monkeypatch.setattr("farmd.control.operations.progress._POLL_S", 0.001)


def test_a_start_outlasts_what_it_waits_for(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    nodes_say(monkeypatch, [WAITS, WAITS, WAITS, PRIM], [])
    monkeypatch.setattr("farmd.interfaces.cli.module.commands._QUIET_S", 0)
    start(SESSION, "db")
    assert capsys.readouterr() == ("db is PRIMARY (Ready)\n", "db is WAIT (NotReady): 192.0.2.1 does not answer\n")


def test_a_start_that_still_waits_says_for_what(monkeypatch: pytest.MonkeyPatch) -> None:
    nodes_say(monkeypatch, [WAITS | {"way_out": "Run this"}], [])
    with raises_kind(MODULE_TIMED_OUT_WITH_REMEDY, state="WAIT", waits_for=WAITS["waits_for"], remedy="Run this"):
        start(SESSION, "db", 0.02)


@pytest.mark.parametrize("there", [[SECOND, STARTS, STARTS, PRIM], []], ids=["asked", "silent"])
def test_a_swap_ends_well_when_the_other_node_has_it(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], there: list[dict[str, Any]]
) -> None:
    is_silent = not there
    nodes_say(monkeypatch, [PRIM, PRIM, SECOND], there)
    swap(SESSION, "db", 120)
    said = capsys.readouterr()
    where = "" if is_silent else "db runs on node2 now. Here "
    assert (said.out, "node2 cannot be asked" in said.err) == (f"{where}db is STANDBY (Ready)\n", is_silent)


def test_a_swap_fails_when_the_module_comes_back(monkeypatch: pytest.MonkeyPatch) -> None:
    """This node is SECOND for a while, and the other one PRIM until a check has looked."""
    nodes_say(monkeypatch, [PRIM, *[SECOND] * 5, PRIM], [SECOND, STARTS, PRIM | {"serving": False}, GAVE_UP])
    with raises_kind(SWITCHOVER_DID_NOT_START, peer="node2", cause=GAVE_UP["trouble"], is_back=True):
        swap(SESSION, "db", 120)


def test_a_swap_waits_for_the_way_back_if_the_start_fails_before_this_replica_is_in_sync(monkeypatch) -> None:
    resyncs, retries = SECOND | {"readiness": "Transient"}, WAITS | {"fails": True}
    nodes_say(monkeypatch, [PRIM, *[resyncs] * 4, *[SECOND] * 4, PRIM], [SECOND, *[retries] * 6, GAVE_UP])
    with raises_kind(SWITCHOVER_DID_NOT_START, is_back=True):
        swap(SESSION, "db", 120)


@pytest.mark.parametrize(
    ("here", "there", "cause"),
    [
        ([PRIM | {"state": "ALONE"}], [{}], "node2 cannot be asked"),
        ([PRIM, STARTS, PRIM | {"state": "ALONE"}], [STARTS, {}], "node2 cannot be asked"),
        ([PRIM, SECOND, PRIM], [STARTS, SECOND], "there db is STANDBY"),
    ],
)
def test_a_swap_to_a_node_that_fails_says_where_the_module_runs(
    monkeypatch: pytest.MonkeyPatch, here: list[dict[str, Any]], there: list[dict[str, Any]], cause: str
) -> None:
    nodes_say(monkeypatch, [PRIM, *here], [SECOND, *there])
    with raises_kind(SWITCHOVER_CAME_BACK, peer="node2", me="node1") as caught:
        swap(SESSION, "db", 2)
    assert caught.value.values["on_peer"].startswith(cause)


def test_a_swap_that_takes_too_long_says_how_it_is_on_both_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    nodes_say(monkeypatch, [PRIM, SECOND], [SECOND, WAITS])
    with raises_kind(SWITCHOVER_NOT_HEALTHY, on_peer=f"there {condition(WAITS)}", here=condition(SECOND)):
        swap(SESSION, "db", 0.02)


def test_a_swap_that_has_not_left_yet_names_the_old_primary(monkeypatch: pytest.MonkeyPatch) -> None:
    nodes_say(monkeypatch, [PRIM], [SECOND])
    with raises_kind(SWITCHOVER_NOT_LEFT, me="node1", here=condition(PRIM)):
        swap(SESSION, "db", 0.02)


def test_a_swap_that_fails_on_both_nodes_says_where_the_replicated_files_are(monkeypatch: pytest.MonkeyPatch) -> None:
    nodes_say(monkeypatch, [PRIM, SECOND, WAITS | {"fails": True}], [SECOND, GAVE_UP])
    with raises_kind(SWITCHOVER_DID_NOT_START, me="node1", is_back=False):
        swap(SESSION, "db", 120)


def test_an_interrupted_drill_says_that_it_goes_on(ctl, monkeypatch):
    client = Mock(events=Mock(side_effect=[Mock(data={"events": []}), KeyboardInterrupt]))
    monkeypatch.setattr(Session, "client", lambda _: client)
    assert (
        "the drill goes on; `farmctl events db`" in ctl("module", "drill", "db", "--yes", code=ExitCode.INTERRUPTED).err
    )


def test_pause_on_a_primary_says_how_to_keep_the_standby_from_taking_over(capsys: pytest.CaptureFixture[str]) -> None:
    session = MagicMock()
    session.client().module().data = {"state": "PRIM", "peer": "node2"}
    pause(session, "db")
    assert "farmctl --node node2 module stop db" in capsys.readouterr().err


def test_a_scripts_escapes_do_not_reach_the_terminal(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    said, now = "\x1b]0;title\x07\x1b[31mdisk\x1b[0m full\x9b\x08", "2026-01-01T00:00:00Z"
    check = {"resource": "custom.disk", "state": "down", "text": said}
    module = PRIM | {"mode": "mirror", "since": now, "services": [], "vips": [], "checks": [check]}
    client = Mock()
    client.module.return_value = Answer(module, "node1", now, (), {})
    client.module_output.return_value = Answer({"run": "", "text": said}, "node1", now, (), {})
    monkeypatch.setattr(Session, "client", lambda _: client)
    output(SESSION, "db")

    printed = checks_table(module, SESSION.style) + capsys.readouterr().out
    assert printed.count("disk full\\x9b\\x08") == 2
    assert printed.replace("\n", "").isprintable()
