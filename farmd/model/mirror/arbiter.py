# SPDX-License-Identifier: Apache-2.0
"""The arbiter: a register that names the valid generation of the mirror's data, changed by compare-and-swap.

All safety rests on one rule. A node becomes primary, or goes on without its peer, only after it has changed the
register from the generation of its replica to a new generation. If both nodes try, only one succeeds. The
exceptions are a forced claim (`Claim.forced`), and a primary that finds the register lost (`claims.rewrite_register`).

The farm's voters, a witness (a third machine) or a store keep one register for both nodes. The *operator's arbiter* is
not a machine: each node keeps a register of its own in a file, which does not show what the other node did. Then a
promotion is safe only if the administrator has made sure that the other node is down.
"""

from __future__ import annotations

import struct
import zlib
from dataclasses import dataclass, replace
from enum import StrEnum

from farmd.model.cluster.nodes import NodeId
from farmd.model.mirror.generation import BLANK, Generation

SECOND_PRIMARY = "second-primary"
"""The code of the risk that two nodes write to their replicas of one mirror."""
NEWER_REPLICA = "newer-replica"
"""The code of the risk that the replica which is given up is the newer one."""

_FILE = struct.Struct("<8sH2xIQQQB3xI16s")
"""Magic, version, the holder's mark, epoch, tag, moves, holder, the standby's mark, the mirror's identity.

Release 7227c079 takes the marks for padding: it ignores them, and writes zeros."""
_CRC = struct.Struct("<I")
_MAGIC = b"FARMARBR"
_VERSION = 1
FILE_BYTES = _FILE.size + _CRC.size
NOBODY = NodeId(255)
"""The holder of an empty register."""


class ClaimReason(StrEnum):
    """Why a node claims the register."""

    START = "start"
    """The node wants to become primary."""
    ALONE = "alone"
    """The node is primary already, and wants to go on without its peer, or to rewrite a lost or outdated register."""


@dataclass(frozen=True, slots=True)
class Claim:
    """A request to change the register from `expected` to `new`.

    The node makes the claim durable before it sends it. So if the register changes and the node crashes before it hears
    of that, it still knows that `new` is its own generation. A primary that is not resigning, or a node that is being
    promoted, repeats an open claim unchanged. Any other node only reads the register.
    """

    expected: Generation
    new: Generation
    reason: ClaimReason
    forced: bool = False
    """Grant `new` even if the register does not hold `expected`, provided that the register's epoch is lower."""


@dataclass(frozen=True, slots=True)
class Register:
    """What the arbiter holds: the valid generation and the node that wrote it there."""

    generation: Generation = BLANK
    holder: NodeId = NOBODY
    moves: int = 0
    """How often the register was changed. This count makes sure that the register never has the same value twice."""
    holder_mark: int = 0
    """The highest mark that the holder has noted in this generation: see `farmd.mirror.protocol.marks`."""
    standby_mark: int = 0
    """The highest mark of the other node that the holder has noted."""

    def is_ahead_of(self, node: NodeId, mark: int) -> bool:
        """Return whether `node` once had a higher mark than `mark`, so that it was restored. Mark 0 is unknown."""
        return 0 < mark < (self.holder_mark if node == self.holder else self.standby_mark)


@dataclass(frozen=True, slots=True)
class RegisterAnswer:
    """Whether the arbiter granted the claim, and what the register holds now."""

    granted: bool
    register: Register


def decide(register: Register, claim: Claim, node: NodeId, mark: int = 0) -> RegisterAnswer:
    """Grant or deny the `claim` of `node` to the `register` that both nodes share, and return the resulting register.

    A claim needs a higher epoch, and must be forced or expect the register's generation. A claim that was granted
    before is granted again: the first answer may have been lost. The caller makes the result durable before it answers.

    A node whose `mark` is behind the register lacks writes of that generation, so only a new forced claim helps it.
    """
    is_restored = register.is_ahead_of(node, mark)
    if register.generation == claim.new:
        return RegisterAnswer(not is_restored, register)
    matches = register.generation == claim.expected and not is_restored
    newer = claim.new.epoch > register.generation.epoch
    if newer and (matches or claim.forced):
        return RegisterAnswer(True, Register(claim.new, node, register.moves + 1))
    return RegisterAnswer(False, register)


def with_marks(register: Register, generation: Generation, holder_mark: int, standby_mark: int) -> Register:
    """Return `register` with the marks that the primary of `generation` notes. No mark falls.

    A register that names another generation stays as it is.
    """
    raised = replace(
        register,
        holder_mark=max(register.holder_mark, holder_mark),
        standby_mark=max(register.standby_mark, standby_mark),
    )
    if register.generation != generation or raised == register:
        return register
    return replace(raised, moves=register.moves + 1)


def decide_by_operator(register: Register, claim: Claim, node: NodeId, *, requested: bool) -> RegisterAnswer:
    """Grant or deny the `claim` of `node` by that node's own `register`, for a mirror without a shared arbiter.

    `requested`: the claim carries out a request to promote, or the peer's handover. Either says that the other node is
    not primary. Without `requested`, only a node that is primary already may change the register.
    """
    if register.generation != claim.new and not requested and claim.reason is not ClaimReason.ALONE:
        return RegisterAnswer(False, register)
    return decide(register, claim, node)


def own_register_after(register: Register, generation: Generation, node: NodeId) -> Register:
    """Return this node's own register after its replica has got `generation`. BLANK: the replica was given up.

    A node has a register of its own only with the operator's arbiter.
    `generation` replaces a generation of a lower epoch, and also another generation of the same epoch. The epochs are
    the same after these steps: 1. this node's claim was granted, but the node crashed before it began the claimed
    generation; 2. the peer was promoted instead, and has brought this replica up to date.
    """
    if generation == BLANK != register.generation:
        return Register(moves=register.moves + 1)
    if generation.epoch >= register.generation.epoch and generation != register.generation:
        return Register(generation, node, register.moves + 1)
    return register


def encode_register(mirror: bytes, register: Register) -> bytes:
    """Serialize the `register` of `mirror` with a checksum, for a file or a store. The inverse of `decode_register`."""
    generation = register.generation
    claimed = (generation.epoch, generation.tag, register.moves, register.holder)
    body = _FILE.pack(_MAGIC, _VERSION, register.holder_mark, *claimed, register.standby_mark, mirror)
    return body + _CRC.pack(zlib.crc32(body))


class ForeignRegister(ValueError):
    """A register is sound, but another mirror has written it."""


def decode_register(mirror: bytes, data: bytes) -> Register:
    """Parse the register of `mirror` from the bytes `data`. The inverse of `encode_register`.

    Raises ValueError with the cause if `data` is damaged, and ForeignRegister if another mirror has written it.
    """
    if len(data) != FILE_BYTES:
        raise ValueError(f"it has {len(data)} bytes, not {FILE_BYTES}")
    body, checksum = data[: _FILE.size], _CRC.unpack(data[_FILE.size :])[0]
    if zlib.crc32(body) != checksum:
        raise ValueError("its checksum is wrong")
    magic, version, holder_mark, epoch, tag, moves, holder, standby_mark, owner = _FILE.unpack(body)
    if magic != _MAGIC or version != _VERSION:
        raise ValueError(f"it is not a register of version {_VERSION}")
    if owner != mirror:
        raise ForeignRegister("it belongs to another mirror")
    return Register(Generation(epoch, tag), NodeId(holder), moves, holder_mark, standby_mark)
