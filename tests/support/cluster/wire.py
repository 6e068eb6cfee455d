# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/unit/cluster/engine/test_wire.py` shares with other tests."""

from __future__ import annotations

from farmd.cluster.engine.net.wire import Channel, Dropped, DropReason, Opened
from farmd.cluster.protocol.values.messages import ClusterMessage, Fetch
from farmd.config.farm.keyring import KeyRing
from farmd.model.cluster.nodes import BootId, NodeId

A, B, C = NodeId(0), NodeId(1), NodeId(2)
MEMBERS = frozenset({A, B, C})
SECOND = 1_000_000_000
RING = KeyRing({1: bytes(32), 2: bytes(range(32))}, 1, bytes(16))


def channel(me: NodeId, boot: int, ring: KeyRing = RING, farm: str = "web") -> Channel:
    return Channel(ring, farm, me, BootId(boot), MEMBERS)


def dropped(result: Opened | Dropped) -> DropReason:
    assert isinstance(result, Dropped)
    return result.reason


def meet(receiver: Channel, sender: Channel, now_ns: int = 0) -> None:
    """Let `receiver` challenge `sender`, as it happens on the first datagram."""
    challenge = receiver.open(sender.seal(Fetch())[0], now_ns)
    assert isinstance(challenge, Dropped)
    assert challenge.reason is DropReason.NEW_BOOT
    assert challenge.reply
    answer = sender.open(challenge.reply, now_ns)
    assert isinstance(answer, Dropped)
    assert answer.reason is DropReason.CHALLENGE
    assert answer.reply
    assert dropped(receiver.open(answer.reply, now_ns)) is DropReason.ANSWER


def opened(receiver: Channel, datagram: bytes) -> ClusterMessage:
    result = receiver.open(datagram, 0)
    assert isinstance(result, Opened)
    return result.message
