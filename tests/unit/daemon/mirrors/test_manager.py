# SPDX-License-Identifier: Apache-2.0
"""What farmd passes on of what its mirrors say."""

from __future__ import annotations

import asyncio
import errno
import itertools
import os
import time
from ipaddress import ip_address
from pathlib import Path
from unittest.mock import AsyncMock, MagicMock

import pytest
from starlette.requests import Request

from farmd.base.clock import utc_of_s, utc_text
from farmd.base.errors import DaemonUnreachable, FarmError, Refused, TimedOut, writing
from farmd.base.findings.catalogue.agent import PEER_LOST, REPLICAS_DIFFER
from farmd.base.findings.catalogue.host import START_FAILED
from farmd.base.findings.catalogue.members import NODE_FAILED
from farmd.base.findings.catalogue.module_commands import MIRROR_HAS_MODULE
from farmd.config.farm.values import Member, ServerConfig
from farmd.config.mirror.reader import WANTED, Directory, MirrorConfig, save
from farmd.daemon import main
from farmd.daemon.mirrors import symlinks
from farmd.daemon.mirrors.manager import Mirrors, MirrorsModule
from farmd.daemon.mirrors.status import ServerNames, disk_advice
from farmd.daemon.runtime.process import MISSED, ProcessEvent
from farmd.host import datafolders
from farmd.mirror.protocol import refusals
from farmd.mirror.protocol.requests import Promote
from farmd.mirror.protocol.source import why_no_resync
from farmd.mirror.protocol.state import MirrorSettings
from farmd.mirror.protocol.status import _explain_state, _whom_to_promote
from farmd.model.cluster.nodes import NodeId, Role
from farmd.model.mirror.agent_status import PromotionAdvice
from farmd.status.diagnosis.causes import without_repetitions
from tests.raising import raises_kind
from tests.unit.base.findings.worded import mirror_problems

FALSE = {"full": False, "split": False, "in_sync": False, "trouble": ""}


@pytest.fixture
def mirrors(tmp_path: Path) -> Mirrors:
    return Mirrors(tmp_path, MagicMock(), MagicMock())


def save_wanted(tmp_path: Path) -> None:
    """Make the folder of a mirror `m` that should run."""
    save(tmp_path / "m", MirrorConfig("m", "0" * 32, 1, (Directory("/srv"),), "192.0.2.1:7800", "192.0.2.2:7800"))
    (tmp_path / "m" / WANTED).touch()


def test_advice_to_promote_comes_with_its_command() -> None:
    status = FALSE | {"name": "m", "role": "waiting", "wanted": True, "serving": False}
    advice = {"why": "nobody is primary; promote either node", "promotion_advice": PromotionAdvice.PLAIN}
    (problem,) = mirror_problems(status | advice)
    assert "`farmctl node promote m`" in problem["next_step"]
    (problem,) = mirror_problems(status | advice, ["m"])
    assert problem["next_step"] == "See `farmctl status m`", "the module names its own command"
    assert "promote" not in problem["text"]
    (problem,) = mirror_problems(status | {"why": "node 2 is primary and goes on without this replica"})
    assert "promote" not in problem["next_step"]


@pytest.mark.parametrize("state", [{"in_sync": True, "trouble": "it is full"}, {"why": "it is full"}])
def test_a_primary_is_not_healthy_while_the_secondarys_disk_is_full(state: dict[str, object]) -> None:
    status = FALSE | {"name": "m", "role": "primary", "wanted": True, "serving": True} | state
    for full, severity in ((True, "error"), (False, "warning")):
        (problem,) = mirror_problems(status | {"peer": {"full": full}})
        assert problem["severity"] == severity


def test_the_advice_for_a_modules_split_brain_stops_the_application_first(mirrors, tmp_path: Path) -> None:
    save_wanted(tmp_path)
    process = mirrors._processes["m"] = AsyncMock(failure=None, hangs=False)
    process.ask.return_value = {"data": FALSE | {"name": "m", "role": "waiting", "why": "", "split": True}}

    def commands() -> list[str]:
        (problem,) = asyncio.run(mirrors.show()).problems
        return problem["next_step"].replace("farmctl ", "").split("`")[1::2]

    give_up = ["mirror demote m", "mirror resync m --give-up"]
    assert commands() == give_up
    mirrors.subscribe("m", MirrorsModule(("node1", "node2")))
    give_up[1:1] = ["status m", "replica at"]  # The backup.
    assert commands() == ["module stop m", *give_up, "node promote m --accept stale", "module start m"]


async def test_a_modules_mirror_calls_its_nodes_by_their_names(tmp_path: Path) -> None:
    """Its node 1 may well be the server node3."""

    told = MagicMock()
    mirrors = Mirrors(tmp_path, MagicMock(), told)
    save_wanted(tmp_path)
    mirrors.subscribe("m", MirrorsModule(("node3", "node2")))
    process = mirrors._processes["m"] = AsyncMock(failure=None, hangs=False)
    why = "node 2 is being brought up to date"
    process.ask.return_value = {"data": FALSE | {"name": "m", "role": "secondary", "why": why}}
    (problem,) = (await mirrors.show()).problems
    assert problem["text"] == "mirror m is not in sync: node2 is being brought up to date"
    assert "node" not in problem

    peer = {"connected": False, "trouble": "node 2 cannot be reached"}
    process.ask.return_value["data"] |= {"trouble": peer["trouble"], "peer": peer, "node": 1}
    (problem,) = (await mirrors.show()).problems
    assert (problem["text"], problem["node"]) == ("mirror m: node2 cannot be reached", "node2")

    process.ask.return_value["data"] |= {"role": "primary", "gate": "alone"}
    (problem,) = (await mirrors.show()).problems
    text = "mirror m has only one current replica, so no failover is possible: node2 cannot be reached"
    assert (problem["severity"], problem["text"], problem["node"]) == ("warning", text, "node2")

    process.ask.return_value["data"]["full"] = True  # Programs cannot write, which is worse than a lost secondary.
    (problem,) = (await mirrors.show()).problems
    assert (problem["severity"], problem["text"]) == ("error", "mirror m: its disk has no room left")

    done = {"type": "mirror.resync_done", "text": "node 1 is up to date", "data": {"cause": "node 1"}}
    mirrors._on_agent_event("m", done | {"at": utc_text()})
    assert told.call_args.args[1] == "m: node3 is up to date"
    assert told.call_args.args[2]["cause"] == "node3"

    process.ask.side_effect = Refused("promote", "node 1 has newer data", "Start node 1")
    with pytest.raises(Refused, match="node3 has newer data"):
        await mirrors.command("m", "promote")


@pytest.mark.parametrize(
    ("error", "text"),
    [
        (TimedOut, "mirror m is silent, but may still run: it did not answer within 1 s"),
        (DaemonUnreachable, "mirror m does not run: it was killed"),
    ],
)
def test_a_silent_mirror_is_not_said_to_have_stopped(
    mirrors, tmp_path: Path, error: type[FarmError], text: str
) -> None:
    """It may still be primary, and "does not run" invites a promotion of the other server."""
    save_wanted(tmp_path)
    ask = AsyncMock(side_effect=error("mirror m", "it did not answer within 1 s", ""))
    mirrors._processes["m"] = AsyncMock(ask=ask, failure=FarmError("mirror m", "it was killed", ""), hangs=False)

    (problem,) = asyncio.run(mirrors.show()).problems
    assert problem["text"] == text


@pytest.mark.parametrize("has_module", [True, False])
def test_who_stops_a_modules_mirror_is_told_that_it_starts_again(mirrors, tmp_path: Path, has_module: bool) -> None:
    save(tmp_path / "m", MirrorConfig("m", "0" * 32, 1, (Directory("/srv"),), "192.0.2.1:7800", "192.0.2.2:7800"))
    if has_module:
        mirrors.subscribe("m", MirrorsModule(("node1", "node2")))
    mirrors._processes["m"] = AsyncMock(ask=AsyncMock(side_effect=[{"data": False}, {"data": {"text": "stopped"}}]))
    scope = {"type": "http", "headers": [], "path_params": {"name": "m", "verb": "stop"}}
    request = Request(scope, AsyncMock(return_value={"type": "http.request", "body": b"{}"}))

    text = asyncio.run(mirrors.routes[-1].call(request))["text"]

    assert ("starts it again" in text, "`farmctl module stop m`" in text) == (has_module, has_module)
    request = Request(scope | {"path_params": {"name": "m", "verb": "promote"}}, request.receive)
    if has_module:
        with raises_kind(MIRROR_HAS_MODULE, mirror="m"):
            asyncio.run(mirrors.routes[-1].call(request))


def test_a_signal_is_told_only_when_farmd_has_started_the_agent_again(tmp_path: Path) -> None:
    """At a shutdown the agent gets the same signal, and nobody needs advice."""
    told = MagicMock()
    process = Mirrors(tmp_path, MagicMock(), told)._process("m")
    process._on_event({"type": "mirror.signalled", "text": "a signal", "data": {}, "at": utc_text()})
    for kind in ("lost", "failed", "started", "started"):
        process._emit(ProcessEvent(kind, ""))
    kinds = [call.args[0].rpartition(".")[2] for call in told.call_args_list]
    assert kinds == ["lost", "failed", "signalled", "started", "started"]


def test_an_end_that_no_farmd_saw_is_a_loss_whose_time_is_unknown(tmp_path: Path) -> None:
    told = MagicMock()
    Mirrors(tmp_path, MagicMock(), told)._on_process_event("m", ProcessEvent(MISSED, "it ended", "starting another"))
    told.assert_called_once_with(
        "mirror.process.lost", "it ended; starting another", {"mirror": "m", "cause": "it ended", "unwatched": True}
    )


def test_an_event_that_farmd_hears_late_says_when_it_happened(tmp_path: Path) -> None:
    told, at = MagicMock(), utc_of_s(time.time() - 35)
    Mirrors(tmp_path, MagicMock(), told)._on_agent_event(
        "m", {"type": "mirror.secondary", "text": "done", "data": {}, "at": at}
    )
    assert told.call_args.args[1] == f"m: earlier, at {at}: done"


@pytest.mark.parametrize(("peer", "called"), [("192.0.2.2", "node2"), ("198.51.100.2", "the peer (198.51.100.2)")])
def test_a_mirror_without_a_module_names_servers_and_no_numbers(
    mirrors, tmp_path: Path, peer: str, called: str
) -> None:
    members = (Member(NodeId(n), f"node{n}", Role.NODE, (ip_address(f"192.0.2.{n}"),), 1) for n in (1, 2, 3))
    mirrors.servers = ServerNames("node3", tuple(members))
    save(tmp_path / "m", MirrorConfig("m", "0" * 32, 2, (Directory("/srv"),), "192.0.2.3:7800", f"{peer}:7800"))
    assert mirrors._with_node_names("m", "Start node 1, or node 2; inode 12") == f"Start {called}, or node3; inode 12"


@pytest.mark.parametrize("has_left", [True, False])
def test_farmd_takes_no_mirror_over_when_it_has_only_left_the_farm(tmp_path: Path, has_left: bool) -> None:
    arguments = main._parse(["--config", str(tmp_path / "farm.toml"), *[main._LEFT] * has_left])
    daemon = main._make_daemon(arguments, ServerConfig("node1", tmp_path / "api.sock", tmp_path))
    next(part for part in daemon.controllers if isinstance(part, Mirrors))._process("m")._emit(
        ProcessEvent("found", "it runs already")
    )
    assert len(daemon.events.since(0, 100)) == (not has_left)


@pytest.mark.parametrize("has_module", [True, False])
def test_status_and_refusals_of_a_modules_mirror_point_to_the_modules_advice(has_module: bool) -> None:
    settings = MirrorSettings(bytes(16), NodeId(1), NodeId(2), name="db", has_module=has_module)
    register = MagicMock(generation=MagicMock(epoch=2))
    alone, connected = (
        MagicMock(settings=settings, peer_name="node 2", peer_hello=one, record=register) for one in (None, MagicMock())
    )
    said = [_explain_state(connected, Promote()).text, _whom_to_promote(connected, connected.peer_hello).text]
    for state, is_behind in itertools.product((alone, connected), (False, True)):
        state.is_behind.return_value = is_behind
        for refusal in (refusals.split(state, "promote"), refusals.denied(state, register), refusals.restored(state)):
            said.append(refusal.next_step)

    for text in said:
        is_by_hand = any(words in text.lower() for words in ("demote", "promote it", "promote node"))
        assert ("`farmctl status`" in text, is_by_hand) == (has_module, not has_module), text
    assert "`farmctl status db`" in why_no_resync(alone)


async def test_a_search_for_links_that_hangs_holds_no_status_up_and_gets_no_second(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    status = {"name": "m", "role": "primary", "directories": [{"path": "/srv/db"}]}
    outside, answers = symlinks.OutsideData(), asyncio.Queue[tuple[list[str], list[str]]]()
    monkeypatch.setattr(datafolders, "ask", ask := MagicMock(side_effect=lambda *_: answers.get()))
    monkeypatch.setattr(symlinks, "_WAIT_S", 0.01)
    monkeypatch.setattr(symlinks, "_AGAIN_S", 0.0)

    async with asyncio.timeout(10):
        assert (await outside.added_to(status, ["m"]), ask.call_count) == (status, 0), "a module searches by itself"
        assert ([await outside.added_to(status, []) for _ in range(3)], ask.call_count) == ([status] * 3, 1)
        for folders in (["/srv/ts"], []):
            answers.put_nowait((folders, []))
            await asyncio.sleep(0)
            assert (await outside.added_to(status, [])).get("outside", []) == folders


def test_a_stopped_mirror_is_a_warning_unless_a_module_runs_it() -> None:
    status = {"name": "m", "role": "stopped", "wanted": False}
    (problem,) = mirror_problems(status)
    assert (problem["severity"], problem["next_step"]) == ("warning", "Run `farmctl mirror start m`")
    assert list(mirror_problems(status, ["m"])) == []


@pytest.mark.parametrize(
    ("has_module", "looks", "why"), [(False, 2, "in sync"), (False, 99, "alone"), (True, 2, "alone")]
)
async def test_a_start_by_hand_waits_a_moment_for_the_peer(mirrors, has_module: bool, looks: int, why: str) -> None:
    if has_module:
        mirrors.subscribe("m", MirrorsModule(("node1", "node2")))
    alone = {"data": {"role": "waiting", "consistent": True, "peer": {"primary": None}, "why": "alone"}}
    said = [*[alone] * looks, {"data": {"role": "secondary", "why": "in sync"}}]
    mirrors._processes["m"] = AsyncMock(ask=AsyncMock(side_effect=said))
    assert (await mirrors._wait_for_role("m"))["why"] == why


@pytest.mark.parametrize(
    ("module", "role"),
    [
        (MirrorsModule(("node1", "node2")), "waiting"),
        (MirrorsModule(("node1", "node2"), explains=lambda: True), "stopped"),
        (None, "stopped"),
    ],
    ids=["its module starts it", "its module cannot", "nobody wants it"],
)
def test_a_promotion_waits_only_for_an_agent_that_will_start(mirrors, module, role: str) -> None:
    if module is not None:
        mirrors.subscribe("m", module)
    mirrors.status = AsyncMock(side_effect=[{"role": "stopped"}, {"role": "starting"}, {"role": "waiting"}])
    assert asyncio.run(mirrors.wait_until_started("m"))["role"] == role


async def test_a_stop_waits_for_the_agent_that_is_being_started(
    mirrors, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "m").mkdir()
    monkeypatch.setattr(mirrors, "command", command := AsyncMock())

    async with mirrors._process("m")._starting:
        stopping = asyncio.create_task(mirrors.stop("m"))
        await asyncio.sleep(0)
        command.assert_not_awaited()
    await stopping
    command.assert_awaited_once()


def test_writes_that_wait_for_the_arbiter_are_an_error() -> None:
    status = {"name": "m", "wanted": True, "role": "primary", "serving": False, "in_sync": False}
    (problem,) = mirror_problems(status | {"why": "operations wait", "trouble": "no answer"})
    assert (problem["severity"], "operations wait" in problem["text"]) == ("error", True)


def _unwritten(number):
    with pytest.raises(FarmError) as caught, writing("mirror.toml", "See `df`"):
        raise OSError(number, os.strerror(number))
    return caught.value


@pytest.mark.parametrize(
    ("failure", "is_disk"),
    [
        (OSError(errno.EIO, ""), True),
        (_unwritten(errno.EROFS), True),
        (_unwritten(errno.EACCES), False),
        (START_FAILED.error(process="m", said=f"/srv: {os.strerror(errno.EROFS)}", see_log=""), True),
        (START_FAILED.error(process="m", said=f"/srv: {os.strerror(errno.ENOENT)}", see_log=""), False),
    ],
)
def test_a_start_that_fails_on_the_disk_gets_advice(failure, is_disk) -> None:
    assert bool(disk_advice(failure)) is is_disk


@pytest.mark.parametrize(("kinds", "node"), [([PEER_LOST], "node2"), ([PEER_LOST, REPLICAS_DIFFER], None)])
def test_a_mirrors_finding_is_about_the_peer_only_if_nothing_else_is_wrong(
    mirrors, tmp_path: Path, kinds, node
) -> None:
    save_wanted(tmp_path)
    mirrors.subscribe("m", MirrorsModule(("node1", "node2")))
    findings = [{"code": kind.code, "runbook": "", "values": {}} for kind in kinds]
    status = {"name": "m", "role": "secondary", "node": 1, "why": "", "peer": {"connected": False}}
    mirrors._processes["m"] = AsyncMock()
    mirrors._processes["m"].ask.return_value = {"data": FALSE | status | {"trouble": "any", "findings": findings}}
    shown = asyncio.run(mirrors.show())
    (problem,) = shown.problems
    assert (problem["code"], problem.get("node")) == (PEER_LOST.code, node)
    for failed in ("node2", "node3"):
        left = without_repetitions([NODE_FAILED(node=failed), *shown.findings], "me")
        assert any(map(PEER_LOST.matches, left)) is (failed != node)
