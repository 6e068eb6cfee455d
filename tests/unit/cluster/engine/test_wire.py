# SPDX-License-Identifier: Apache-2.0
"""Datagrams: authentic, fresh, in one session, or dropped under a named reason."""

from __future__ import annotations

import random
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from farmd.cluster.engine.net.broadcast import Thefts
from farmd.cluster.engine.net.receiver import Receiver
from farmd.cluster.engine.net.wire import HEADER, Dropped, DropReason, Frame, Opened
from farmd.cluster.protocol.values.messages import ClusterMessage, Fetch, Goodbye, Propose
from farmd.config.farm.keyring import KeyRing
from farmd.model.cluster.nodes import BootId, MemberState, NodeId
from tests.support.cluster.wire import (
    RING,
    SECOND,
    A,
    B,
    C,
    channel,
    dropped,
    meet,
    opened,
)
from tests.unit.cluster.protocol import playbook

BY_UDP = SimpleNamespace(is_only_way=False)


def test_after_a_challenge_messages_arrive() -> None:
    a, b = channel(A, 11), channel(B, 22)
    meet(b, a)
    result = b.open(a.seal(Goodbye(BootId(5)))[0], 0)
    assert result == Opened(A, BootId(11), Goodbye(BootId(5)))


def test_the_second_copy_of_a_datagram_is_a_duplicate_and_so_is_an_older_one() -> None:
    a, b = channel(A, 11), channel(B, 22)
    meet(b, a)
    first, second = a.seal(Fetch())[0], a.seal(Fetch())[0]
    opened(b, second)
    assert dropped(b.open(second, 0)) is DropReason.DUPLICATE
    assert dropped(b.open(first, 0)) is DropReason.DUPLICATE
    assert b.counters[DropReason.DUPLICATE] == 2


def long_message(seed: int) -> ClusterMessage:
    """A proposal whose owners zlib cannot shorten much."""
    draw, view = random.Random(seed), playbook.view(1)
    owners = tuple(bytes(draw.choices(range(3), k=4096)) for _ in range(3))
    return Propose(replace(view, owners=owners, weights=view.weights * 3, unavailable=()), False, ())


def test_a_long_message_needs_no_ip_fragments_and_passes_the_filter_of_a_flood() -> None:
    a, b = channel(A, 11), channel(B, 22)
    meet(b, a)
    incomplete, pieces = a.seal(long_message(1)), a.seal(long_message(2))
    assert len(pieces) > 2
    assert max(map(len, pieces)) + 48 <= 1280
    assert dropped(b.open(incomplete[0], 0)) is DropReason.PIECE
    for piece in reversed(pieces[1:]):
        assert dropped(b.open(piece, 0)) is DropReason.PIECE
        assert HEADER.unpack_from(pieces[0])[-1] in b.expected()
    assert {dropped(b.open(piece, 0)) for piece in (pieces[1], *incomplete[1:])} == {DropReason.DUPLICATE}
    renumbered = pieces[1][: HEADER.size] + b"\0\1" + pieces[1][HEADER.size + 2 :]
    assert dropped(b.open(renumbered, 0)) is DropReason.FORGED
    assert dropped(b.open(pieces[0], 0, frozenset({C}))) is DropReason.DUPLICATE, "a copy from another address"
    assert opened(b, pieces[0]) == long_message(2)
    assert {dropped(b.open(piece, 0)) for piece in (*pieces, *incomplete)} == {DropReason.DUPLICATE}
    assert DropReason.PIECE not in b.counters


def test_replayed_incarnations_keep_no_long_message_out() -> None:
    a, b = channel(A, 11), channel(B, 22)
    for boot in range(100, 700):
        b.open(channel(C, boot).seal(Fetch())[0], 0)
    meet(b, a)
    assert isinstance([b.open(piece, 0) for piece in a.seal(long_message(1))][-1], Opened)


def test_a_reload_with_the_same_keys_leaves_the_filter_of_a_flood_as_it_is() -> None:
    a, b = channel(A, 11), channel(B, 22)
    meet(b, a)
    before = b.expected()
    b.rekey(RING)
    assert b.expected() == before != set()
    b.rekey(replace(RING, keys={1: RING.keys[2]}))
    assert dropped(b.open(a.seal(Fetch())[0], 0)) is DropReason.FORGED


def test_a_flood_does_not_shut_out_a_peer_that_begins_to_use_the_next_key() -> None:
    a, b = channel(A, 11), channel(B, 22)
    meet(b, a)
    admitted = b.expected()
    a.rekey(replace(RING, active=2))
    assert HEADER.unpack_from(a.seal(Fetch())[0])[-1] in admitted


def test_replays_do_not_drive_a_node_past_the_numbers_that_a_flooded_peer_admits() -> None:
    a, b, old = channel(A, 11), channel(B, 22), channel(C, 33)
    meet(a, b)
    for at_ms in range(100):
        assert dropped(b.open(old.seal(Fetch())[0], at_ms * 1_000_000)) is DropReason.NEW_BOOT
    assert HEADER.unpack_from(b.seal(Fetch())[0])[-1] in a.expected()


def test_one_datagram_serves_several_peers() -> None:
    a, b, c = channel(A, 11), channel(B, 22), channel(C, 33)
    meet(b, a)
    meet(c, a)
    datagram = a.seal(Fetch())[0]
    assert opened(b, datagram) == opened(c, datagram) == Fetch()


@pytest.mark.parametrize("number", [1, 7])
def test_a_member_whose_key_was_made_apart_is_named(number: int) -> None:
    """Its server and ours hear nothing of each other, as behind a firewall."""
    ours, other = channel(A, 11), channel(B, 22, KeyRing({number: b"x" * 32}, number, bytes(16)))
    transport: Any = SimpleNamespace(
        segment=BY_UDP, thefts=Thefts(), nodes_at=lambda source: frozenset({B} if source[0] == "192.0.2.12" else ())
    )
    receiver = Receiver(transport, ours, {A: "node1", B: "node2"}.__getitem__, *[lambda *_: None] * 3)
    datagram, own = other.seal(Fetch())[0], SimpleNamespace()
    refused = ours.open(datagram, 0)
    assert isinstance(refused, Dropped)
    receiver._handle_dropped(own, ("192.0.2.99", 4804), datagram, refused)  # type: ignore[arg-type]
    assert receiver.warnings() == ()
    receiver._handle_dropped(own, ("192.0.2.12", 4804), datagram, refused)  # type: ignore[arg-type]
    assert "node2 (192.0.2.12), or somebody with its address, uses another farm.key" in receiver.warnings()[0].text
    for state, warnings in ((MemberState.UP, 0), (MemberState.FAILED, 1), (MemberState.UNHEARD, 1)):
        states = {A: MemberState.UP, B: state}
        peers: Any = [SimpleNamespace(node=node, state=one, since_ns=0) for node, one in states.items()]
        assert len(receiver.warnings(peers)) == warnings, "a member that is heard has the right key"


def test_whoever_forges_a_members_number_makes_nobody_break_a_good_file() -> None:
    """The number in a datagram's head is not sealed. So there is doubt, and first files are to be compared."""
    transport: Any = SimpleNamespace(segment=BY_UDP, thefts=Thefts(), nodes_at=lambda source: frozenset({B}))
    receiver = Receiver(transport, channel(A, 11), {A: "node1", B: "node2"}.__getitem__, *[lambda *_: None] * 3)
    datagram = channel(A, 22).seal(Fetch())[0]
    receiver._handle_dropped(SimpleNamespace(), ("192.0.2.12", 4804), datagram, Dropped(DropReason.MISNUMBERED))  # type: ignore[arg-type]
    (warning,) = map(str, receiver.warnings())
    assert "node2 (192.0.2.12), or somebody with its address, sends as node number 0, which is node1" in warning
    assert "If this persists, compare" in warning


def test_an_old_session_cannot_be_replayed() -> None:
    old, b = channel(A, 11), channel(B, 22)
    meet(b, old)
    recorded = old.seal(Goodbye(BootId(11)))[0]
    new = channel(A, 12)
    meet(b, new)
    replay = b.open(recorded, 0)
    assert isinstance(replay, Dropped)
    assert replay.reason is DropReason.NEW_BOOT
    assert replay.reply
    silence = new.open(replay.reply, 0)
    assert isinstance(silence, Dropped)
    assert silence.reply is None, "the new incarnation does not answer for the old one"
    assert opened(b, new.seal(Fetch())[0]) == Fetch(), "and its own session goes on"


def test_replayed_incarnations_keep_no_new_one_out() -> None:
    """Each is a datagram that somebody recorded before a restart."""
    b = channel(B, 22)
    recorded = [channel(A, boot).seal(Fetch())[0] for boot in range(12, 42)]
    new = channel(A, 42)
    challenge = b.open(new.seal(Fetch())[0], 0)
    assert isinstance(challenge, Dropped)
    answer = new.open(challenge.reply or b"", 0)
    assert isinstance(answer, Dropped)
    seen = [[dropped(b.open(datagram, 0)) for datagram in recorded] for _ in range(20)]
    assert seen[0] == [DropReason.NEW_BOOT] * 30
    assert seen[-1] == [DropReason.DUPLICATE] * 30, "they are not even read any more"
    b.open(answer.reply or b"", 0)
    assert opened(b, new.seal(Fetch())[0]) == Fetch()


def test_an_answer_counts_once_and_in_time() -> None:
    a, b = channel(A, 11), channel(B, 22)
    challenge = b.open(a.seal(Fetch())[0], 0)
    assert isinstance(challenge, Dropped)
    assert challenge.reply
    answer = a.open(challenge.reply, 0)
    assert isinstance(answer, Dropped)
    assert answer.reply
    b.open(answer.reply, 3_000_000_000)
    assert dropped(b.open(a.seal(Fetch())[0], 3_000_000_000)) is DropReason.NEW_BOOT


def test_a_restarted_receiver_challenges_again() -> None:
    a, b = channel(A, 11), channel(B, 22)
    meet(b, a)
    restarted = channel(B, 23)
    meet(restarted, a)
    assert opened(restarted, a.seal(Fetch())[0]) == Fetch()


def test_rotation_in_three_sweeps_loses_nothing() -> None:
    only_old = KeyRing({1: RING.keys[1]}, 1, bytes(16))
    both_new = KeyRing(dict(RING.keys), 2, bytes(16))
    only_new = KeyRing({2: RING.keys[2]}, 2, bytes(16))
    for ring_a, ring_b in ((only_old, RING), (RING, both_new), (both_new, only_new), (only_new, only_new)):
        a, b = channel(A, 11, ring_a), channel(B, 22, ring_b)
        meet(b, a)
        assert opened(b, a.seal(Fetch())[0]) == Fetch()


def test_other_keys_farms_and_senders_are_strangers() -> None:
    b = channel(B, 22)
    other_key = KeyRing({1: bytes([7]) * 32}, 1, bytes(16))
    unknown_key = KeyRing({9: bytes(32)}, 9, bytes(16))
    assert dropped(b.open(channel(A, 11, other_key).seal(Fetch())[0], 0)) is DropReason.FORGED
    assert dropped(b.open(channel(A, 11, unknown_key).seal(Fetch())[0], 0)) is DropReason.UNKNOWN_KEY
    assert dropped(b.open(channel(A, 11, farm="shop").seal(Fetch())[0], 0)) is DropReason.FOREIGN
    assert dropped(b.open(channel(NodeId(9), 11).seal(Fetch())[0], 0)) is DropReason.UNKNOWN_SENDER
    assert dropped(b.open(b.seal(Fetch())[0], 0)) is DropReason.UNKNOWN_SENDER, "our own echo"
    assert dropped(b.open(b"", 0)) is DropReason.SHORT


@pytest.mark.parametrize("at", [*range(HEADER.size), HEADER.size, -1])
def test_every_byte_is_authentic(at: int) -> None:
    a, b = channel(A, 11), channel(B, 22)
    meet(b, a)
    damaged = bytearray(a.seal(Fetch())[0])
    damaged[at] ^= 1
    result = b.open(bytes(damaged), 0)
    assert isinstance(result, Dropped)
    assert result.reply is None
    assert opened(b, a.seal(Fetch())[0]) == Fetch(), "a forgery does not use up sequence numbers"


def test_an_authentic_message_of_another_version_is_malformed() -> None:
    a, b = channel(A, 11), channel(B, 22)
    meet(b, a)
    assert dropped(b.open(a._seal(Frame.MESSAGE, b"\xee"), 0)) is DropReason.MALFORMED


def test_nonces_never_repeat_within_an_incarnation() -> None:
    a = channel(A, 11)
    sequence = [HEADER.unpack_from(a.seal(Fetch())[0])[-1] for _ in range(100)]
    assert sequence == sorted(set(sequence))


def test_a_member_knows_which_numbers_come_next() -> None:
    """In a flood they open the door. Who has only seen the last one cannot guess them."""
    a, b = channel(A, 11), channel(B, 22)
    meet(b, a)
    last = 0
    for _ in range(5):
        a.seal(Fetch())  # It gets lost.
        datagram = a.seal(Fetch())[0]
        number = HEADER.unpack_from(datagram)[-1]
        assert number in b.expected()
        assert opened(b, datagram) == Fetch()
        assert b.expected().isdisjoint({number, number + 1}), "none counts twice"
        assert number - last > 100
        last = number


@settings(derandomize=True, deadline=None, max_examples=300)
@given(st.binary(max_size=120))
def test_random_bytes_are_dropped(data: bytes) -> None:
    assert isinstance(channel(B, 22).open(data, 0), Dropped)


def test_an_engine_that_went_back_in_time_is_told_so_once_a_second() -> None:
    a, b, restored = channel(A, 11), channel(B, 22), channel(A, 11)
    meet(b, a)
    for _ in range(200):
        opened(b, a.seal(Fetch())[0])
    told = b.open(restored.seal(Fetch())[0], 5 * SECOND)
    assert isinstance(told, Dropped)
    assert told.reply is not None
    assert dropped(restored.open(told.reply, 0)) is DropReason.OVERTAKEN
    assert b.open(restored.seal(Fetch())[0], 5 * SECOND) == Dropped(DropReason.DUPLICATE)
    assert dropped(a.open(told.reply, 0)) is DropReason.DUPLICATE, "whoever is up to date does not mind"


def test_who_sends_old_datagrams_that_are_forged_gets_no_answer() -> None:
    a, b = channel(A, 11), channel(B, 22)
    meet(b, a)
    old = a.seal(Fetch())[0]
    for _ in range(200):
        opened(b, a.seal(Fetch())[0])
    assert b.open(old[:-1] + bytes([old[-1] ^ 1]), 5 * SECOND) == Dropped(DropReason.FORGED)
    told = b.open(old, 5 * SECOND)
    assert isinstance(told, Dropped)
    assert told.reply is not None, "the forged datagram has used up the notice"


def test_a_restored_server_that_uses_its_nonces_again_gives_no_key_stream_away() -> None:
    """With plain GCM two bodies under one nonce differ exactly as their texts do, and a listener can forge others."""
    one, other = (channel(A, 11)._seal(Frame.MESSAGE, text) for text in (bytes(32), bytes(31) + b"x"))
    assert one[: HEADER.size] == other[: HEADER.size]
    assert one[HEADER.size : HEADER.size + 31] != other[HEADER.size : HEADER.size + 31]
