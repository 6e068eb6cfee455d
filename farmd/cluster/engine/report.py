# SPDX-License-Identifier: Apache-2.0
"""The engine's report of its state to the daemon, and its JSON form between the two processes."""

from __future__ import annotations

import base64
import secrets
import zlib
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import lru_cache
from typing import Annotated, Any, Self

from farmd.base.findings.catalogue.engine import ENGINE_KINDS
from farmd.base.findings.catalogue.network import ENGINE_WARNING
from farmd.base.findings.finding import Finding
from farmd.base.net.codec import FLAT, ROW, SPARSE, WireForm, WireName, partial_form
from farmd.cluster.protocol.values.binary import read_voter_set, voter_set_text
from farmd.cluster.protocol.values.commands import PeerStatus, VoterSetStatus
from farmd.model.cluster.bitmaps import Bitmaps
from farmd.model.cluster.buckets import BITMAP_BYTES, bitmap_bytes
from farmd.model.cluster.nodes import SILENT, BootId, MemberState, NodeId
from farmd.model.cluster.unavailability import Unavailability
from farmd.model.cluster.view import NO_VOTER_SET, Ballot, ConfigId, Departures, View

_NOTABLE_LOSS = 0.08
"""Three gaps close together."""


@dataclass(frozen=True, slots=True)
class PeerReport:
    """One member as the engine sees it. Times are CLOCK_BOOTTIME nanoseconds; None = never."""

    id: NodeId
    state: MemberState
    since_ns: int | None
    last_heard_ns: int | None
    connections: int | None
    held_connections: int | None
    config_ids: tuple[ConfigId, ...] = ()
    """The configurations that the member could use. The first is that of its present farm.toml."""
    unavailable: tuple[Unavailability, ...] = ()
    """By group, why it takes no new clients there; groups beyond the end are fine."""
    leased: bool = False
    """Whether the member has said that it has a lease, and so may accept packets."""

    @classmethod
    def of(cls, peer: PeerStatus) -> Self:
        """Build the report of a member from the protocol core's status of `peer`."""
        unavailable = tuple(map(Unavailability, peer.unavailable))
        return cls(
            peer.node,
            peer.state,
            peer.since_ns,
            peer.last_heard_ns,
            peer.established,
            peer.held,
            peer.config_ids,
            unavailable,
            peer.leased,
        )


@dataclass(frozen=True, slots=True)
class EngineReport:
    """A snapshot of the engine. `bitmaps` has one entry a group; `deadline_ns` is 0 while the filter is closed."""

    at_ns: int
    pid: int
    boot: BootId
    fingerprint: str
    """Of the part of the configuration that the engine runs with: a daemon with another one replaces the engine."""
    phase: str
    exclusive: bool
    view: Annotated[View, _VIEW] | None
    started: bool
    view_since_ns: int
    deadline_ns: int
    bitmaps: Annotated[tuple[Annotated[Bitmaps, WireForm(_encode_bitmaps, _decode_bitmaps)], ...], WireName("planes")]
    peers: tuple[Annotated[PeerReport, ROW], ...]
    warnings: Annotated[tuple[Finding, ...], FLAT, WireForm(_encode_warnings, _decode_warnings)]
    dropped: dict[str, int]
    """Datagrams not accepted, by reason."""
    missing: Annotated[dict[int, int], WireForm(lambda since: [*since.items()], dict)] = field(default_factory=dict)
    """Rules, by index, that nobody on this node listens for any more, and since when."""
    founded: bool = True
    """False while this node knows of no first view of the farm. That view needs every server."""
    voters: Annotated[VoterSetStatus, WireForm(_encode_voters, _decode_voters)] = field(default_factory=VoterSetStatus)
    is_asking: bool = False
    """A request that this engine got is neither carried out nor given up yet."""
    is_stopping: bool = False
    """The engine was told to stop, and drains its node first."""
    unanswered: frozenset[int] | None = None
    """Rules, by index, that this node gives away because their probes fail. None: this engine cannot do that."""
    last_resort: Annotated[frozenset[int], SPARSE] = frozenset()
    """The groups that this node serves only if no node is healthy."""
    losses: Annotated[tuple[float, ...], SPARSE] = ()
    """For each peer that is heard, the share of its last heartbeats that were lost. Empty if none were."""

    @property
    def is_losing(self) -> bool:
        """Whether too many heartbeats of every peer are lost to be chance. The cause is then on this node's link."""
        return min(self.losses, default=0.0) >= _NOTABLE_LOSS

    @property
    def heard(self) -> set[NodeId]:
        """The ids of the members that are not silent."""
        return {peer.id for peer in self.peers if peer.state not in SILENT}

    @property
    def has_lease(self) -> bool:
        """Whether this node could accept packets when the report was made."""
        return self.deadline_ns > self.at_ns

    def is_cut_off(self, me: NodeId) -> bool:
        """Return whether this node, `me`, has no lease and hears no other member."""
        return not self.has_lease and self.heard <= {me}

    def unavailability(self, node: NodeId, group: int) -> Unavailability:
        """Return why `node` last reported itself unavailable for `group`; `Unavailability.NONE` if it did not."""
        causes = next((peer.unavailable for peer in self.peers if peer.id == node), ())
        return causes[group] if group < len(causes) else Unavailability.NONE


class SentMaps:
    """Leaves the view and the bitmaps out of a report if the daemon has them. They are large, and seldom change."""

    def __init__(self) -> None:
        self._maps: object = None
        self.number = 0
        """Names the maps of the last report. It is random, so that no other engine's number is taken for it."""

    def shorten(self, report: EngineReport, known: int) -> EngineReport:
        """Update `number` for `report`, and return the report, without its maps if the daemon has them as `known`."""
        if (maps := (report.view, report.bitmaps)) != self._maps:
            self._maps, self.number = maps, 1 + secrets.randbits(52)
        return replace(report, view=None, bitmaps=()) if known == self.number else report


def _encode_bitmaps(bitmaps: Bitmaps) -> list[str]:
    """Encode a group's own, held and fresh bitmaps as three compressed base64 strings."""
    return [_pack(bitmap_bytes(bitmap)) for bitmap in (bitmaps.own, bitmaps.held, bitmaps.fresh)]


def _encode_warnings(warnings: tuple[Finding, ...]) -> dict[str, Any]:
    """Encode `warnings` for JSON twice: as sentences, and as structured findings."""
    return {
        "warnings": [str(warning) for warning in warnings],
        "findings": [warning.as_event() for warning in warnings],
    }


def _decode_warnings(data: dict[str, Any]) -> tuple[Finding, ...]:
    return tuple(map(_decode_warning, data["warnings"], data["findings"]))


def _decode_bitmaps(texts: list[str]) -> Bitmaps:
    """Rebuild a group's bitmaps from the strings that `_encode_bitmaps` made."""
    return Bitmaps(*map(_bitmap, texts))


def _encode_voters(voters: VoterSetStatus) -> list[Any] | None:
    """Encode the status of the voter set as a JSON list; None if there is no voter set."""
    if voters.voter_set == NO_VOTER_SET:
        return None
    return [voter_set_text(voters.voter_set), voters.differs_since_ns, sorted(voters.late)]


def _decode_voters(data: list[Any] | None) -> VoterSetStatus:
    if data is None:
        return VoterSetStatus()
    return VoterSetStatus(read_voter_set(data[0]), data[1], frozenset(map(NodeId, data[2])))


# farmd asks several times a second, and the maps seldom change.
@lru_cache(maxsize=128)
def _pack(raw: bytes) -> str:
    """Compress `raw` with zlib, and return it as base64 text."""
    # Level 1: a report is made on the engine's loop, and the maps are regular enough.
    return base64.b64encode(zlib.compress(raw, 1)).decode("ascii")


@lru_cache(maxsize=128)
def _unpack(text: str) -> bytes:
    """Decode and decompress the base64 `text` that `_pack` made."""
    return zlib.decompress(base64.b64decode(text))


_PackedMaps = tuple[Annotated[bytes, WireForm(_pack, _unpack)], ...]
_VIEW = partial_form(
    View,
    "ballot members drained weights owners unavailable config_id lacking departures",
    ballot=Annotated[Ballot, ROW],
    weights=_PackedMaps,
    owners=_PackedMaps,
    unavailable=Annotated[tuple[frozenset[NodeId], ...], WireName("hindered")],
    config_id=Annotated[ConfigId, WireName("file")],
    departures=Annotated[Departures, ROW],
)


def _bitmap(text: str) -> int:
    """Decode a compressed base64 bitmap to an integer. Raises ValueError if its length is wrong."""
    raw = _unpack(text)
    if len(raw) != BITMAP_BYTES:
        raise ValueError(f"a bitmap has {BITMAP_BYTES} bytes, not {len(raw)}")
    return int.from_bytes(raw, "little")


def _decode_warning(sentence: str, finding_data: Mapping[str, Any]) -> Finding:
    """Rebuild an engine's warning. After a downgrade its code may be unknown, and only its `sentence` can be shown."""
    kind = ENGINE_KINDS.get(finding_data["code"])
    return kind(**finding_data["values"]) if kind else ENGINE_WARNING(cause=sentence)
