# SPDX-License-Identifier: Apache-2.0
"""The marks: evidence, kept off a node, that shows when its server was restored from a snapshot (rule 11 in `core`).

A restored disk looks like one that lost power at the moment of the snapshot. So while applications write, each node
keeps raising a number, its *mark*. It makes the mark durable first, and only then tells the peer. The primary also
notes both marks in the register. So no crash leaves a node behind what others remember of it, and a restore does.

No write waits for a mark. The tally (`tally`) cannot do this job: it needs both nodes, and a sync of both replicas.
"""

from __future__ import annotations

from dataclasses import replace

from farmd.mirror.protocol.commands import NoteMarks, StoreMarks
from farmd.mirror.protocol.record import NodeMarks
from farmd.mirror.protocol.state import MirrorPhase, MirrorState, PeerSync


def raise_own(state: MirrorState) -> None:
    """Raise the primary's mark: applications have written since the last one, or the peer has got in sync."""
    if state.is_primary:
        _store(state, replace(state.marks, own=state.marks.own + 1))


def on_stored(state: MirrorState, stored: NodeMarks) -> None:
    """Let the peer and the register know the marks that are now durable."""
    state.shown_mark = max(state.shown_mark, stored.shared)
    if state.is_primary and not state.settings.by_operator:
        is_routine = state.peer_sync is PeerSync.SYNCED and stored == state.marks
        state.out.append(NoteMarks(state.record.generation, stored.own, stored.seen, is_routine))


def update(state: MirrorState) -> None:
    """Bring the marks in line with this node's role and the peer's last `Hello`. Called after each event."""
    marks, theirs = state.marks, state.peer_hello
    is_standby = state.phase is MirrorPhase.SECONDARY
    if state.is_confirmed and marks.boot != state.settings.boot:
        marks = replace(marks, boot=state.settings.boot)
    is_source = state.peer_sync is not PeerSync.NONE
    if theirs is not None and (is_source or state.done_to_confirm is not None):
        # A resync makes this replica the one that counts, or has mended it. So a restore is over.
        marks = replace(marks, own=max(marks.own, theirs.seen), shared=max(marks.shared, theirs.seen))
    if theirs is not None and is_source:
        state.shown_mark = max(state.shown_mark, theirs.seen)
    if theirs is not None and (is_standby or state.peer_sync is PeerSync.SYNCED):
        own = marks.own + 1 if is_standby and theirs.mark != marks.seen else marks.own
        marks = NodeMarks(own, own, theirs.mark, marks.boot)
    _store(state, marks)


def _store(state: MirrorState, marks: NodeMarks) -> None:
    if marks != state.marks:
        state.marks = marks
        state.out.append(StoreMarks(marks))
