# SPDX-License-Identifier: Apache-2.0
"""Which resyncs begin after a verify has found differences."""

from __future__ import annotations

from dataclasses import replace

import pytest

from farmd.mirror.protocol.events import (
    DiskSpace,
    MirrorInput,
    PeerConnected,
    PeerLost,
    PeerSaid,
    ReplicasDisputed,
    Requested,
)
from farmd.mirror.protocol.messages import BecomeTarget
from farmd.mirror.protocol.requests import ResyncRequest
from farmd.model.mirror.generation import BLANK, Generation
from tests.support.mirror.core import PEER, _primary, _said, _synced

FOUND = ReplicasDisputed(True)


@pytest.mark.parametrize(
    ("events", "begins"),
    [
        ((FOUND,), False),
        ((Requested(ResyncRequest()), FOUND), False),
        ((FOUND, Requested(ResyncRequest(by_person=False))), False),
        ((FOUND, Requested(ResyncRequest())), True),
        ((FOUND, ReplicasDisputed(False)), True),
    ],
)
def test_only_a_person_who_orders_it_after_the_finding_resyncs(events: tuple[MirrorInput, ...], begins: bool) -> None:
    node = _synced()
    for event in (*events, PeerLost(1), PeerConnected(2)):
        node.handle(0, event)

    assert (BecomeTarget in _said(node.handle(0, PeerSaid(2, PEER)))) == begins
    assert node.status().resync_halted != begins


@pytest.mark.parametrize("generation", [BLANK, Generation(0, 7)], ids=["blank", "half overwritten by an order"])
def test_a_replica_that_was_given_up_is_filled(generation: Generation) -> None:
    node = _primary()
    for event in (FOUND, PeerConnected(1)):
        node.handle(0, event)
    theirs = replace(PEER, generation=generation, history=(), consistent=False)

    assert BecomeTarget in _said(node.handle(0, PeerSaid(1, theirs)))


def test_room_on_a_disk_that_was_full_is_no_order() -> None:
    node = _synced()
    for event in (FOUND, DiskSpace(True), PeerLost(1), PeerConnected(2), PeerSaid(2, replace(PEER, full=True))):
        node.handle(0, event)

    assert BecomeTarget not in _said(node.handle(0, DiskSpace(False)))
