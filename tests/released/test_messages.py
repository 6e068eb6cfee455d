# SPDX-License-Identifier: Apache-2.0
"""The calls and events between farmd's processes keep their keys and values.

A line of `messages/calls.jsonl` has a connection, a message, and its answer if it is a call. Change none that the last
release sends.
"""

import json
from pathlib import Path

import pytest

from farmd.base.net.codec import from_json, to_json
from farmd.cluster.engine.calls import EngineCall
from farmd.cluster.engine.report import EngineReport
from farmd.daemon.changes.requests import LockBody, NewestAnswer, TakeBody
from farmd.daemon.modules.requests import (
    CommandBody,
    DirectoriesBody,
    OwnerNamesBody,
)
from farmd.files.shared_paths import wire
from farmd.files.shared_paths.agent_calls import SyncAgentCall
from farmd.files.shared_paths.peer_calls import SyncPeerCall
from farmd.mirror.connection import control
from farmd.mirror.connection.agent_calls import MirrorAgentCall, TrialRequest
from farmd.mirror.node.local.worker_calls import MountingCall, ReceivingCall, WorkerEvent
from farmd.mirror.node.peer_messages import AgentMessage, AnnouncedConnection
from farmd.mirror.protocol.messages import CoreMessage
from farmd.modules.checks.runner.calls import RunnerCall

GOLDEN = Path(__file__).with_name("messages")
FAMILIES = {
    "engine": [EngineCall],
    "agent": [MirrorAgentCall],
    "worker": [MountingCall, ReceivingCall],
    "worker event": [WorkerEvent],
    "agents": [AgentMessage, AnnouncedConnection],
    "core": [CoreMessage],
    "sync agent": [SyncAgentCall],
    "sync peers": [SyncPeerCall],
    "check runner": [RunnerCall],
}


@pytest.mark.parametrize("connection", FAMILIES)
def test_every_message_is_written_as_it_was_released_and_may_gain_fields(connection):
    families, seen = FAMILIES[connection], set()
    for line in (GOLDEN / "calls.jsonl").read_text().splitlines():
        where, data, *answers = json.loads(line)
        if where == connection:
            message = next(filter(None, (family.decode(data | {"later": 1}) for family in families)))
            replies = [{} if one == {} else message.reply(message.read_reply(one)) for one in answers]
            assert json.loads(json.dumps([where, message.encode(), *replies])) == [where, data, *answers]
            seen.add(type(message))

    assert seen == {kind for family in families for kind in family.FAMILY.values()}


def test_an_engines_report_is_written_as_it_was_released():
    released = json.loads((GOLDEN / "report.json").read_text())

    assert json.dumps(to_json(from_json(EngineReport, released))) == json.dumps(released)


def test_an_unknown_message_is_none_and_a_malformed_one_raises():
    assert EngineCall.decode({"ask": "later"}) is None
    with pytest.raises(KeyError, match="there"):
        EngineCall.decode({"ask": "hinder", "group": 1})
    with pytest.raises(ValueError, match="no bool"):
        AgentMessage.decode({"agent_message": "old-application", "may_run": "no"})


def test_each_protocol_keeps_its_byte_order():
    assert (control._FRAMING.frame(b"{}"), wire._FRAMING.frame(b"{}")) == (b"\2\0\0\0{}", b"\0\0\0\2{}")


def test_a_daemon_sends_no_needless_field_that_an_older_peer_would_refuse():
    assert json.dumps(to_json(LockBody("r", [1], ends=False))) == '{"revision": "r", "based_on": [1], "ends": false}'
    assert to_json(TakeBody("r")) == {"revision": "r"}


def test_bodies_without_a_name_are_written_as_they_were_released():
    kinds = (CommandBody, DirectoriesBody, OwnerNamesBody, NewestAnswer, TrialRequest)
    for kind, line in zip(kinds, (GOLDEN / "bodies.jsonl").read_text().splitlines(), strict=True):
        assert json.dumps(to_json(from_json(kind, json.loads(line)))) == line
