# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/unit/mirror/protocol/test_core.py` shares with other tests."""

from __future__ import annotations

from collections.abc import Iterator

from farmd.base.errors import FarmError
from farmd.base.findings.finding import FindingKind
from farmd.mirror.protocol.commands import (
    ClaimRegister,
    MirrorCommand,
    RequestRefused,
    SendToPeer,
)
from farmd.mirror.protocol.core import MirrorCore
from farmd.mirror.protocol.events import (
    ClaimAnswered,
    PeerConnected,
    PeerSaid,
    Recovered,
    Requested,
    ResyncSent,
)
from farmd.mirror.protocol.messages import Consistent, Hello, TargetReady
from farmd.mirror.protocol.record import MirrorRecord
from farmd.mirror.protocol.requests import Promote
from farmd.mirror.protocol.state import MirrorSettings
from farmd.model.cluster.nodes import NodeId
from farmd.model.mirror.arbiter import (
    Claim,
    Register,
    RegisterAnswer,
)
from farmd.model.mirror.generation import Cause, Generation, HistoryEntry
from tests.raising import assert_variant

MIRROR = bytes(range(16))
ONE, TWO = NodeId(1), NodeId(2)
G1, G2, OTHER = Generation(1, 11), Generation(2, 22), Generation(2, 99)
SETTINGS = MirrorSettings(MIRROR, ONE, TWO)


def _era(generation: Generation, node: NodeId = ONE) -> HistoryEntry:
    return HistoryEntry(generation, node, 0, Cause.PROMOTED)


RECORD = MirrorRecord(MIRROR, ONE, generation=G1, consistent=True, history=(_era(G1),))
PEER = Hello(MIRROR, TWO, G1, (_era(G1),), consistent=True, primary=False, claiming=False, log_usable=True)


def _tags() -> Iterator[int]:
    yield from range(1000, 2000)


def _node(record: MirrorRecord | None = RECORD, settings: MirrorSettings = SETTINGS) -> MirrorCore:
    tags = _tags()
    node = MirrorCore(settings, record, lambda: next(tags))
    node.handle(0, Recovered(True))
    return node


def _claim(commands: list[MirrorCommand]) -> Claim:
    return next(command.claim for command in commands if isinstance(command, ClaimRegister))


def _primary() -> MirrorCore:
    node = _node()
    claim = _claim(node.handle(0, Requested(Promote())))
    node.handle(0, ClaimAnswered(claim, RegisterAnswer(True, Register(claim.new, ONE, 2))))
    return node


def _all_sent(node: MirrorCore, session: int = 1) -> MirrorCore:
    """The peer has everything, and has not confirmed that yet."""
    node.handle(0, PeerConnected(session))
    node.handle(0, PeerSaid(session, PEER))
    node.handle(0, PeerSaid(session, TargetReady()))
    node.handle(0, ResyncSent(session))
    return node


def _synced() -> MirrorCore:
    node = _all_sent(_primary())
    node.handle(0, PeerSaid(1, Consistent(node.record.generation)))
    return node


def _kinds(commands: list[MirrorCommand]) -> list[type]:
    return [type(command) for command in commands]


def _said(commands: list[MirrorCommand]) -> list[type]:
    return [type(command.message) for command in commands if isinstance(command, SendToPeer)]


def _error(commands: list[MirrorCommand]) -> FarmError:
    return next(command.error for command in commands if isinstance(command, RequestRefused))


def _assert_refused(commands: list[MirrorCommand], kind: FindingKind, **values: object) -> None:
    assert_variant(_error(commands), kind, **values)


def _refusal(commands: list[MirrorCommand]) -> str:
    """For tests of the advice: one code has several, by what the node knows of its peer."""
    return str(_error(commands))
