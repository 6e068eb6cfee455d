# SPDX-License-Identifier: Apache-2.0
"""The flooding test: does the switch bring frames for the virtual MAC to every node? Pure part.

Each node that takes part sends two frames in turn, with its own MAC as source: a broadcast and one to the virtual MAC.
Who hears a node's broadcasts but not its frames to the virtual MAC sits behind something that does not flood. Both
carry what their sender has heard so far, so that each side also learns about the other direction.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Iterator
from dataclasses import dataclass, field
from enum import IntEnum

from farmd.base.findings.catalogue.doctor import (
    FLOOD_TEST_INCOMPLETE,
    FLOOD_TEST_UNHEARD,
    FLOODING_BLOCKED_IN,
    FLOODING_BLOCKED_OUT,
)
from farmd.config.farm.values import ClusterConfig, Delivery, FarmConfig
from farmd.host.frames.neighbour import ETH_P_FARM
from farmd.interfaces.doctor.finding import Diagnosis, of_finding, ok

BROADCAST = b"\xff" * 6
_FRAME = struct.Struct("!6s6sH4sIBBQQ")
_MAGIC = b"fdr1"
_SHORTEST = 60
_MULTICAST_FIX = (
    "On the switch, allow unknown multicast on every node's port, or add a static entry for the group address; on a "
    "Linux bridge run `bridge link set dev PORT mcast_flood on`"
)
_FIX = (
    "On the switch, allow unknown unicast on every node's port, without storm control; on a Linux bridge run `bridge "
    "link set dev PORT flood on`; in a hypervisor allow promiscuous mode and forged transmits. If you cannot, set "
    '`delivery = "directed"` in farm.toml'
)


class FrameTarget(IntEnum):
    """Whom a frame was sent to."""

    BROADCAST = 1
    VIRTUAL = 2


@dataclass(frozen=True, slots=True)
class Hail:
    """One frame of the test: its sender's number, and whom the sender has heard, by kind, a bit a number."""

    kind: FrameTarget
    sender: int
    heard_broadcast: int
    heard_virtual: int


def encode(config: FarmConfig, mac: bytes, hail: Hail) -> bytes:
    """Build the Ethernet frame of the flooding test that carries `hail`, sent from `mac`."""
    target = BROADCAST if hail.kind is FrameTarget.BROADCAST else config.virtual_mac
    fields = (_MAGIC, _farm(config), hail.kind, hail.sender, hail.heard_broadcast, hail.heard_virtual)
    return _FRAME.pack(target, mac, ETH_P_FARM, *fields).ljust(_SHORTEST, b"\0")


def decode(config: FarmConfig, frame: bytes) -> Hail | None:
    """Parse `frame` as a frame of the flooding test; None if it is another cluster's, this node's own, or none."""
    if len(frame) < _FRAME.size:
        return None
    target, _source, ethertype, magic, farm, kind, sender, broadcast, virtual = _FRAME.unpack_from(frame)
    expected = {FrameTarget.BROADCAST: BROADCAST, FrameTarget.VIRTUAL: config.virtual_mac}.get(kind)
    if (ethertype, magic, farm, target) != (ETH_P_FARM, _MAGIC, _farm(config), expected) or sender == config.me.id:
        return None
    return Hail(FrameTarget(kind), sender, broadcast, virtual)


def _farm(config: ClusterConfig) -> int:
    """Return the checksum of the cluster's name, by which test frames of other clusters are told apart."""
    return zlib.crc32(config.farm.encode())


@dataclass(slots=True)
class FloodTally:
    """The nodes whose test frames this node has heard, and those that have heard its frames, as bit masks."""

    me: int
    heard: dict[FrameTarget, int] = field(default_factory=lambda: dict.fromkeys(FrameTarget, 0))
    heard_me: dict[FrameTarget, int] = field(default_factory=lambda: dict.fromkeys(FrameTarget, 0))

    def take(self, hail: Hail) -> None:
        """Record a received test frame: who sent it, and which of this node's frames the sender has heard."""
        self.heard[hail.kind] |= 1 << hail.sender
        for kind, theirs in ((FrameTarget.BROADCAST, hail.heard_broadcast), (FrameTarget.VIRTUAL, hail.heard_virtual)):
            if theirs >> self.me & 1:
                self.heard_me[kind] |= 1 << hail.sender

    def hail(self, kind: FrameTarget) -> Hail:
        """Return the content of this node's next test frame of `kind`, which lists the nodes that it has heard."""
        return Hail(kind, self.me, self.heard[FrameTarget.BROADCAST], self.heard[FrameTarget.VIRTUAL])


def diagnose(config: ClusterConfig, interface: str, tally: FloodTally) -> Iterator[Diagnosis]:
    """Yield for each other node whether frames to the virtual MAC pass both ways on `interface`."""
    fix = _MULTICAST_FIX if config.delivery is Delivery.MULTICAST else _FIX
    for member in config.nodes:
        if member.id != config.me.id:
            yield _diagnose_peer(interface, member.name, member.id, tally, fix)


def _diagnose_peer(interface: str, name: str, number: int, tally: FloodTally, fix: str) -> Diagnosis:
    """Judge from `tally` whether frames to the virtual MAC pass both ways between this node and the peer `name`.

    `number` is the peer's node number, and `fix` the remedy if they do not.
    """

    def among(who: dict[FrameTarget, int], kind: FrameTarget) -> bool:
        """Return whether the peer's bit is set in `who[kind]`, a mask of nodes for the test frames of `kind`."""
        return bool(who[kind] >> number & 1)

    if not among(tally.heard, FrameTarget.BROADCAST) and not among(tally.heard, FrameTarget.VIRTUAL):
        return of_finding("flooding", FLOOD_TEST_UNHEARD(interface=interface, peer=name))
    if not among(tally.heard, FrameTarget.VIRTUAL):
        return of_finding("flooding", FLOODING_BLOCKED_IN(interface=interface, peer=name, remedy=fix))
    if among(tally.heard_me, FrameTarget.BROADCAST) and not among(tally.heard_me, FrameTarget.VIRTUAL):
        return of_finding("flooding", FLOODING_BLOCKED_OUT(interface=interface, peer=name, remedy=fix))
    if not among(tally.heard_me, FrameTarget.VIRTUAL):
        return of_finding("flooding", FLOOD_TEST_INCOMPLETE(interface=interface, peer=name))
    return ok(
        "flooding", f"{interface}: frames to the virtual MAC pass in both directions between this node and {name}"
    )
