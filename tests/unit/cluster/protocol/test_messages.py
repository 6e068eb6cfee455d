# SPDX-License-Identifier: Apache-2.0
"""The binary form of messages: it comes back as it was, stays small, and survives any bytes."""

from __future__ import annotations

import random
import zlib

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from farmd.cluster.protocol.values.binary import WireError
from farmd.cluster.protocol.values.messages import (
    Ask,
    ClusterMessage,
    Fetch,
    Goodbye,
    Heard,
    Heartbeat,
    PreVote,
    PreVoteReply,
    Promise,
    Propose,
    Start,
    decode,
    encode,
)
from farmd.cluster.protocol.values.requests import Depart, Drain, GiveBucket, Leave, Ready, RequestId, SetWeight
from farmd.config.farm.validation import SHARED_GROUPS_BY_NODES
from farmd.model.cluster.buckets import ALL_BUCKETS, BUCKETS, NOBODY
from farmd.model.cluster.nodes import MAX_NODES, BootId, NodeId
from farmd.model.cluster.unavailability import Unavailability
from farmd.model.cluster.view import Ballot, ConfigId, Departures, View, VoterSet
from farmd.model.network.rules import MAX_GROUPS

u32 = st.integers(0, 2**32 - 1)
nodes = st.integers(0, MAX_NODES - 1).map(NodeId)
boots = st.integers(0, 2**64 - 1).map(BootId)
ballots = st.builds(Ballot, u32, nodes, boots)
voters = st.frozensets(nodes, min_size=1, max_size=7)
voter_sets = st.builds(VoterSet, ballots, st.lists(voters, min_size=1, max_size=3).map(tuple), ballots)
flags = st.booleans()
files = st.integers(0, 2**64 - 1).map(ConfigId)
heard = st.lists(st.builds(Heard, nodes, u32, u32, flags), max_size=63).map(tuple)
heartbeats = st.builds(
    Heartbeat, boots, u32, ballots, flags, flags, flags, flags, flags, flags, flags, flags, flags, u32, u32, heard,
    st.lists(files, max_size=2).map(tuple),
    st.lists(st.sampled_from(Unavailability), max_size=MAX_GROUPS).map(bytes),
    st.binary(max_size=MAX_GROUPS),
)  # fmt: skip
remaining = st.lists(st.tuples(nodes, u32), max_size=64).map(tuple)
replies = st.builds(PreVoteReply, ballots, flags, ballots, ballots, remaining, st.none() | voter_sets)
bitmaps = st.lists(st.integers(0, ALL_BUCKETS), min_size=1, max_size=MAX_GROUPS).map(tuple)
request_ids = st.builds(RequestId, nodes, boots.filter(bool), u32)
groups = st.none() | st.integers(0, MAX_GROUPS - 1)
requests = (
    st.builds(Drain, nodes)
    | st.builds(Ready, nodes)
    | st.builds(SetWeight, nodes, st.integers(0, 255), groups)
    | st.builds(Depart, nodes, flags)
    | st.builds(GiveBucket, nodes, st.integers(0, BUCKETS - 1), st.integers(0, MAX_GROUPS - 1))
    | st.just(Leave())
)

VOTER_SET_FILE = VoterSet(Ballot(1, NodeId(0), BootId(1)), (frozenset({NodeId(0)}),))


@st.composite
def views(draw: st.DrawFn) -> View:
    members = draw(st.frozensets(nodes, max_size=10))
    rng = random.Random(draw(u32))
    count = draw(st.integers(1, 3))
    owners = tuple(bytes(rng.choices([*members, NOBODY], k=BUCKETS)) for _ in range(count))
    weights = tuple(rng.randbytes(MAX_NODES) for _ in range(count))
    some = st.frozensets(nodes, max_size=5)
    idle = tuple(draw(st.frozensets(nodes, max_size=3)) for _ in range(count))
    unavailable = idle if any(idle) else ()
    waiting = draw(st.frozensets(nodes))
    departures = Departures(waiting, waiting - draw(some))
    return View(
        draw(ballots), members, draw(some), weights, owners, draw(files), draw(voter_sets), draw(some), draw(u32),
        unavailable, departures, )  # fmt: skip


proposals = st.builds(Propose, views(), flags, st.lists(request_ids, max_size=64).map(tuple))
messages: st.SearchStrategy[ClusterMessage] = (
    heartbeats
    | st.builds(PreVote, ballots, voter_sets)
    | replies
    | st.just(Fetch())
    | proposals
    | st.builds(Promise, ballots, flags, bitmaps)
    | st.builds(Start, ballots, bitmaps)
    | st.builds(Goodbye, boots)
    | st.builds(Ask, request_ids, requests, u32)
)


@settings(derandomize=True, deadline=None, max_examples=300)
@given(messages)
def test_every_message_comes_back_as_it_was(message: ClusterMessage) -> None:
    assert decode(encode(message)) == message


@settings(derandomize=True, deadline=None, max_examples=500)
@given(st.binary(max_size=200))
def test_random_bytes_raise_nothing_but_wire_errors(data: bytes) -> None:
    _decode_or_refuse(data)


@settings(derandomize=True, deadline=None, max_examples=500)
@given(messages, st.data())
def test_damaged_messages_raise_nothing_but_wire_errors(message: ClusterMessage, data: st.DataObject) -> None:
    damaged = bytearray(encode(message))
    at = data.draw(st.integers(0, len(damaged) - 1))
    damaged[at] ^= data.draw(st.integers(1, 255))
    _decode_or_refuse(bytes(damaged))
    _decode_or_refuse(bytes(damaged[:at]))


def _decode_or_refuse(data: bytes) -> None:
    try:
        message = decode(data)
    except WireError:
        return
    assert decode(encode(message)) == message


def test_a_heartbeat_of_64_nodes_fits_into_one_frame() -> None:
    entries = tuple(Heard(NodeId(node), 2**32 - 1, 2**32 - 1, True) for node in range(63))
    ballot = Ballot(2**32 - 1, NodeId(63), BootId(2**64 - 1))
    message = Heartbeat(BootId(1), 1, ballot, True, True, True, True, True, True, True, True, True, 1, 1, entries)
    assert len(encode(message)) < 1400 - 44


@pytest.mark.parametrize(("nodes", "groups"), SHARED_GROUPS_BY_NODES.items())
def test_the_largest_view_fits_into_one_datagram(nodes, groups) -> None:
    rng = random.Random(1)
    members = [NodeId(node) for node in range(nodes)]
    shared = [bytes(rng.choices(members, k=BUCKETS)) for _ in range(groups)]
    single = [bytes([rng.choice(members)]) * BUCKETS for _ in range(MAX_GROUPS - groups)]
    owners = (*shared, *single)
    weights = tuple(rng.randbytes(nodes).ljust(64, b"\0") if len(set(one)) > 1 else bytes(64) for one in owners)
    view = View(
        Ballot(1, NodeId(0), BootId(1)), frozenset(members), frozenset(), weights, owners, voter_set=VOTER_SET_FILE
    )
    assert len(encode(Propose(view, True, ()))) < 60_000


def test_a_bomb_is_not_unpacked() -> None:
    bomb = zlib.compress(bytes(50_000_000))
    head = encode(Start(Ballot(1, NodeId(0), BootId(1)), (0,)))[:14]
    with pytest.raises(WireError, match="whole number of groups"):
        decode(head + bomb)


def test_a_view_whose_buckets_belong_to_strangers_is_refused() -> None:
    members, owners = frozenset({NodeId(1)}), (bytes([2]) * 4096,)
    view = View(Ballot(1, NodeId(0), BootId(1)), members, frozenset(), (bytes(64),), owners, voter_set=VOTER_SET_FILE)
    with pytest.raises(WireError, match="not members"):
        decode(encode(Propose(view, False, ())))


@pytest.mark.parametrize("data", [b"", b"\x00", b"\xff", b"\x08\x00"])
def test_what_is_no_message_is_refused(data: bytes) -> None:
    with pytest.raises(WireError):
        decode(data)
