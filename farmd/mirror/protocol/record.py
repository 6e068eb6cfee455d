# SPDX-License-Identifier: Apache-2.0
"""The record: the state that a mirror's node must still know after a crash, and the format of its file.

The file has two slots of 4 KiB. A record is written into both, one after the other, and only then does the node act on
it. An interrupted write damages only its own slot, so after a crash the node reads either the new record or the
previous one, and both are safe to use. A slot that is damaged later brings no older record back: the other slot has the
same record.
"""

from __future__ import annotations

import struct
import zlib
from dataclasses import dataclass

from farmd.model.cluster.nodes import NodeId
from farmd.model.mirror.arbiter import Claim, ClaimReason
from farmd.model.mirror.generation import BLANK, MAX_HISTORY, Cause, Generation, History, HistoryEntry

SLOT_BYTES = 4096
MAX_BASES = 32
"""The file keeps this many bases, those with the highest epochs. Losing a base only costs a full comparison."""
_MAGIC = b"FARMMIRR"
_VERSION = 1
_HEAD = struct.Struct("<8sHHxxxxQ16sBB")
"""Magic, version, bytes of body, counter, mirror, node, flags."""
_GENERATION = struct.Struct("<QQ")
_ENTRY = struct.Struct("<QQBqB")
"""An entry of the history: epoch, tag, node, time, cause."""
_TALLY = struct.Struct("<Q")
_CRC = struct.Struct("<I")
_CONSISTENT, _WAS_PRIMARY, _PEER_STALE, _HAS_CLAIM, _FORCED, _ALONE, _GAVE_UP_MIXED = (1 << bit for bit in range(7))
"""The bits of `flags`."""
_CAUSES = tuple(Cause)
"""The file stores a cause as its index here. So a new member of `Cause` must come last."""


@dataclass(frozen=True, slots=True)
class MirrorRecord:
    """The durable state of one node.

    Invariants: a node whose replica is not consistent is never primary. The activity log covers everything in which
    this replica may differ from a replica that has `generation` or one of `bases`.
    """

    mirror: bytes
    """The mirror's identity: 16 bytes, the same on both nodes."""
    node: NodeId
    generation: Generation = BLANK
    """The generation of this replica. A half-synced replica keeps its last generation.

    If a comparison of everything has begun, it has a temporary one instead (`BecomeTarget.base`).
    """
    consistent: bool = False
    was_primary: bool = False
    """Set at a promotion. Cleared when the node resigns, when a failed disk makes it hand over, and when its replica is
    resynced or given up."""
    peer_stale: bool = False
    """The peer may lack writes that were acknowledged here. Set before each claim, so also if the claim is denied.
    Cleared when a resync ends."""
    claim: Claim | None = None
    """The open claim: see `claims`."""
    bases: frozenset[Generation] = frozenset()
    """The generations from which a peer can be resynced by the activity log (rule 9 in `core`)."""
    history: History = ()
    tally: int = 0
    """Rises before the activity log forgets changes. A tally far below the peer's shows that this node is new, or that
    its whole server was set back to an earlier state (rule 10 in `core`)."""
    gave_up_mixed: bool = False
    """The replica was half-synced when it was given up. Only `is_mixed` reads this, and only while the replica is
    blank."""

    @property
    def is_blank(self) -> bool:
        """Whether the replica is new or was given up, and the node has no unsettled claim at the arbiter."""
        return self.generation == BLANK and self.claim is None

    @property
    def half_synced(self) -> bool:
        """Whether the replica cannot be trusted: a resync has not ended, its disk failed, or it was unguarded.

        A primary's failed disk counts only if that primary has handed over because of it.
        *Unguarded*: programs could write to the replica without the mirror (`farmd.mirror.datapath.guard_mounts`).
        """
        return not self.consistent and self.generation != BLANK

    @property
    def is_mixed(self) -> bool:
        """Whether the files may be a mixture of old and new: the replica is half-synced, or was
        given up while it was.
        """
        return self.gave_up_mixed if self.generation == BLANK else self.half_synced


@dataclass(frozen=True, slots=True)
class NodeMarks:
    """What shows a restore of this node or its peer (rule 11 in `core`).

    The marks change every second, and nothing waits for them. So they have a file of their own.
    """

    own: int = 1
    """This node's mark. The register is compared with it."""
    shared: int = 1
    """What `own` was when the replicas were last in sync. The peer's `seen` is compared with it: a restored node that
    serves alone raises `own`, and must not catch up that way."""
    seen: int = 0
    """The peer's mark when the replicas were last in sync."""
    boot: str = ""
    """The last boot of this server in which the node was primary, or the peer found no sign of a restore."""


class RecordDamaged(Exception):
    """Something was written, but neither slot can be read. The text says why."""


def encode_slot(record: MirrorRecord, counter: int) -> bytes:
    """Serialize `record` as one checksummed slot, for the file offset `(counter % 2) * SLOT_BYTES`.

    `counter` rises by one with every write.
    """
    flags = (
        _CONSISTENT * record.consistent
        | _WAS_PRIMARY * record.was_primary
        | _PEER_STALE * record.peer_stale
        | _HAS_CLAIM * (record.claim is not None)
        | _FORCED * (record.claim is not None and record.claim.forced)
        | _ALONE * (record.claim is not None and record.claim.reason is ClaimReason.ALONE)
        | _GAVE_UP_MIXED * record.gave_up_mixed
    )
    claim = (record.claim.expected, record.claim.new) if record.claim else (BLANK, BLANK)
    bases = sorted(record.bases)[-MAX_BASES:]
    body = b"".join(_GENERATION.pack(generation.epoch, generation.tag) for generation in (record.generation, *claim))
    body += bytes((len(bases),)) + b"".join(_GENERATION.pack(base.epoch, base.tag) for base in bases)
    history = record.history[-MAX_HISTORY:]
    body += bytes((len(history),)) + b"".join(_pack_entry(entry) for entry in history)
    body += _TALLY.pack(record.tally)
    head = _HEAD.pack(_MAGIC, _VERSION, len(body), counter, record.mirror, record.node, flags)
    data = head + body
    return (data + _CRC.pack(zlib.crc32(data))).ljust(SLOT_BYTES, b"\0")


def decode_slots(data: bytes) -> tuple[MirrorRecord, int] | None:
    """Return the newest readable record in the file's `data` with its counter, or None if none was ever written.

    Raises RecordDamaged if something was written but neither slot can be read.
    """
    decoded, causes = [], []
    for start in (0, SLOT_BYTES):
        slot = data[start : start + SLOT_BYTES]
        if any(slot):
            try:
                decoded.append(_decode(slot))
            except (ValueError, IndexError, struct.error) as error:  # the last two: valid checksum, invalid body
                causes.append(str(error))
    if not decoded and causes:
        raise RecordDamaged("; ".join(causes))
    return max(decoded, key=lambda record_and_counter: record_and_counter[1]) if decoded else None


def _pack_entry(entry: HistoryEntry) -> bytes:
    return _ENTRY.pack(entry.generation.epoch, entry.generation.tag, entry.node, entry.at_s, _CAUSES.index(entry.cause))


def _decode(slot: bytes) -> tuple[MirrorRecord, int]:
    """Parse one `slot` of the record's file into the record and its counter. Raises ValueError if it is damaged."""
    if len(slot) < _HEAD.size + _CRC.size:
        raise ValueError("the slot is cut short")
    magic, version, length, counter, mirror, node, flags = _HEAD.unpack_from(slot)
    if magic != _MAGIC:
        raise ValueError("the slot does not hold a mirror's record")
    end = _HEAD.size + length
    if end + _CRC.size > len(slot) or zlib.crc32(slot[:end]) != _CRC.unpack_from(slot, end)[0]:
        raise ValueError("the slot's checksum is wrong")
    if version != _VERSION:
        raise ValueError(f"the slot has version {version}, this program reads {_VERSION}")
    generations, rest = _generations(slot, _HEAD.size, 3)
    bases, rest = _generations(slot, rest + 1, slot[rest])
    entries = [_ENTRY.unpack_from(slot, rest + 1 + number * _ENTRY.size) for number in range(slot[rest])]
    rest += 1 + len(entries) * _ENTRY.size
    claim = None
    if flags & _HAS_CLAIM:
        reason = ClaimReason.ALONE if flags & _ALONE else ClaimReason.START
        claim = Claim(generations[1], generations[2], reason, bool(flags & _FORCED))
    history = tuple(
        HistoryEntry(Generation(epoch, tag), NodeId(who), at_s, _CAUSES[cause])
        for epoch, tag, who, at_s, cause in entries
    )
    record = MirrorRecord(
        mirror=mirror,
        node=NodeId(node),
        generation=generations[0],
        consistent=bool(flags & _CONSISTENT),
        was_primary=bool(flags & _WAS_PRIMARY),
        peer_stale=bool(flags & _PEER_STALE),
        claim=claim,
        bases=frozenset(bases),
        history=history,
        tally=_TALLY.unpack_from(slot, rest)[0] if rest < end else 0,  # Release a8d736c1 wrote none.
        gave_up_mixed=bool(flags & _GAVE_UP_MIXED),
    )
    return record, counter


def _generations(slot: bytes, start: int, count: int) -> tuple[list[Generation], int]:
    """Unpack `count` generations from `slot` at the offset `start`. Return them and the offset after them."""
    size = _GENERATION.size
    generations = [Generation(*_GENERATION.unpack_from(slot, start + number * size)) for number in range(count)]
    return generations, start + count * size
