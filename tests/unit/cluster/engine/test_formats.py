# SPDX-License-Identifier: Apache-2.0
"""What the last release writes, byte by byte: servers and processes of two releases must understand each other.

If one of these tests fails, a rolling upgrade breaks the farm. A format may only grow, at its end: then what stands
here is still read, and `tests/servers/test_previous.py` shows that the last release reads what is new.
"""

from __future__ import annotations

import json
from dataclasses import replace
from ipaddress import ip_address

from farmd.base.findings.catalogue.engine import NO_REAL_TIME
from farmd.base.net.codec import from_json, to_json
from farmd.cluster.engine.report import EngineReport, PeerReport
from farmd.cluster.protocol.values.binary import read_voter_set, voter_set_text
from farmd.cluster.protocol.values.messages import (
    Ask,
    ClusterMessage,
    Fetch,
    Goodbye,
    HalfOpen,
    Macs,
    PreVote,
    PreVoteReply,
    Promise,
    Propose,
    Start,
    TrafficReports,
    decode,
    encode,
)
from farmd.cluster.protocol.values.requests import Drain, RequestId
from farmd.model.cluster.bitmaps import Bitmaps
from farmd.model.cluster.buckets import BUCKETS
from farmd.model.cluster.nodes import MAX_NODES, BootId, MemberState
from farmd.model.cluster.unavailability import Unavailability
from farmd.model.cluster.view import NO_BALLOT, ConfigId, View, VoterSet
from farmd.model.network.rules import ClientConnection
from tests.support.cluster.formats import (
    BALLOT,
    HEARTBEAT,
    ONE,
    TWO,
)

VOTER_SET_FILE = VoterSet(BALLOT, (frozenset({ONE, TWO}),))
NO_VOTER_SET = VoterSet(NO_BALLOT, (frozenset(),))
VIEW = View(
    BALLOT,
    frozenset({ONE, TWO}),
    frozenset({TWO}),
    (bytes([100]) * MAX_NODES,),
    (bytes([ONE]) * BUCKETS,),
    ConfigId(5),
    VOTER_SET_FILE,
    lease_ns=500,
)
MESSAGES: tuple[ClusterMessage, ...] = (
    HEARTBEAT,
    PreVote(BALLOT, VOTER_SET_FILE),
    PreVoteReply(BALLOT, True, BALLOT, BALLOT, ((TWO, 99),), VOTER_SET_FILE),
    Fetch(),
    Propose(VIEW, True, (RequestId(TWO, BootId(12), 4),)),
    Promise(BALLOT, True, (5,)),
    Start(BALLOT, (6,)),
    Start(BALLOT, (6,), ((bytes([TWO]) * BUCKETS,),)),
    Goodbye(BootId(11)),
    Ask(RequestId(TWO, BootId(12), 4), Drain(ONE)),
    Macs((b"\2\0\0\0\0\1",)),
    TrafficReports(b"ab"),
    HalfOpen((ClientConnection(ip_address("192.0.2.7"), 40000, ip_address("192.0.2.100"), 80),)),
)
WRITTEN = (
    "01000000000000000b00000003010d0000002800000002010000000701000000000000000b020000000900000008010100000000000000"
    "050103000000000000000000",
    "020000000701000000000000000b0000000701000000000000000b00000000000000000000000000010000000000000006",
    "03010000000701000000000000000b0000000701000000000000000b0000000701000000000000000b0102000000630100000007010000"
    "00000000000b00000000000000000000000000010000000000000006",
    "04",
    "050000000701000000000000000b01000000000000000600000000000000040102000000000000000c0000000400000000000000050000"
    "00000000000000000000000001f40000000701000000000000000b00000000000000000000000000010000000000000006789cedc13111"
    "0000080420edfafd33b8d8c0cd03929b06000000deab35abf42901",
    "060000000701000000000000000b01780163651805233904000c000006",
    "070000000701000000000000000b780163631805233904000e000007",
    "0a0000000701000000000000000b01017801edd0310d00000c03a0a5c7fc4bae8f0624f0870103060c183060c0800103060c1830b03e10"
    "0c183060c0800103060c183060c08081f98102ff002007",
    "08000000000000000b",
    "0902000000000000000c00000004000100ff00000000",
    "0b020000000001",
    "0d0000000000000002616200",
    "0e0100000000000000000000ffffc00002079c4000000000000000000000ffffc00002640050",
)
PEER = PeerReport(TWO, MemberState.UP, 1, 2, 3, 4, (ConfigId(5),), (Unavailability.NOT_WELL,))
REPORT = EngineReport(
    *(9, 10, BootId(11), "a", "serving", True, replace(VIEW, voter_set=NO_VOTER_SET, lease_ns=0), True, 12, 13),
    *((Bitmaps(own=5),), (PEER,), (NO_REAL_TIME(cause="no right"),), {"forged": 1}, {0: 14}),
)
REPORTED = """
{"at_ns": 9, "pid": 10, "boot": 11, "fingerprint": "a", "phase": "serving", "exclusive": true, "view": {"ballot": [7,
1, 11], "members": [1, 2], "drained": [2], "weights": ["eAFLSaEMAAAs7RkB"], "owners":
["eAHt0AENAAAAwqC9f2l7OIhAYcCAAQMGDBgwYMCAAQMGDLwPDB+AEAE="], "hindered": [], "file": 5, "lacking": [],
"departures": [[], []]}, "started": true, "voters": null, "is_asking": false,
"view_since_ns": 12, "deadline_ns": 13, "planes": [["eAFjZRgFIzkEAAwAAAY=", "eAFjYBgFIzkEAAIAAAE=",
"eAFjYBgFIzkEAAIAAAE="]], "peers": [[2, "up", 1, 2, 3, 4, [5], [3], false]], "warnings": ["slow"],
"findings": [{"code": "real-time-refused", "values": {"cause": "no right"}}],
"dropped": {"forged": 1}, "missing": [[0, 14]], "founded": true}
"""


def test_the_last_releases_messages_are_read() -> None:
    assert tuple(decode(bytes.fromhex(written)) for written in WRITTEN) == MESSAGES


def test_messages_begin_as_the_last_release_expects_them() -> None:
    beginnings = [encode(message).hex()[: len(text)] for message, text in zip(MESSAGES, WRITTEN, strict=True)]

    assert tuple(beginnings) == WRITTEN


def test_messages_of_the_next_release_are_read_as_far_as_they_are_known() -> None:
    growing = [message for message in MESSAGES if not isinstance(message, Macs)]

    assert [decode(encode(message) + b"what comes later") for message in growing] == growing


def test_a_running_engine_of_the_last_release_is_understood() -> None:
    assert from_json(EngineReport, json.loads(REPORTED)) == REPORT


def test_a_warning_keeps_its_code_and_one_of_the_next_release_its_words() -> None:
    report = replace(REPORT, warnings=(NO_REAL_TIME(cause="no right"),))
    sent = json.loads(json.dumps(to_json(report)))
    assert from_json(EngineReport, sent).warnings == report.warnings

    sent["findings"][0]["code"] = "comes-later"
    assert [str(one) for one in from_json(EngineReport, sent).warnings] == [str(report.warnings[0])]


def test_a_voters_roll_on_the_disk_is_read() -> None:
    written = "0000000701000000000000000b00000000000000000000000000010000000000000006"

    assert read_voter_set(written) == VOTER_SET_FILE
    assert voter_set_text(VOTER_SET_FILE) == written
