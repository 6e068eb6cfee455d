# SPDX-License-Identifier: Apache-2.0
"""The tally: a number in both records that shows when a server was restored from a snapshot (rule 10 in `core`).

The activity log forgets a change when both disks have it. A disk that is restored to an earlier moment lacks that
change again, and its generation may not show it. So before the log forgets, both nodes raise their tally by two. In
this example both tallies begin at 7, and time runs from left to right:

    primary     both disks are synced    records 8             records 9             its log forgets
    secondary                                       records 8             records 9

Each node writes its record first, and then notifies the peer in its `Hello`. So after any crash the tallies differ by
one at most. Once the log has forgotten, a node that is restored to a moment before the sync is at least two behind.

Here a *snapshot* covers the whole server, including its record, as the snapshot of a virtual machine does. The agent's
own snapshot of the replica (`farmd.mirror.node.local.snapshot`) is something else.
"""

from __future__ import annotations

from farmd.mirror.protocol.commands import MayForget
from farmd.mirror.protocol.messages import RESTORED_GAP, Hello
from farmd.mirror.protocol.state import MirrorPhase, MirrorState, PeerSync


def on_disks_synced(state: MirrorState, number: int) -> None:
    """Begin to raise both nodes' tally by two, after the disk sync numbered `number` has ended on both.

    The tally is a counter in the nodes' records that reveals a server restored from a snapshot. Once it is raised, the
    activity log may forget what that sync has covered. Does nothing unless the peer receives this node's changes.
    """
    if state.peer_sync not in {PeerSync.NONE, PeerSync.ASKED}:
        state.tally_goal, state.sync_number = state.record.tally + RESTORED_GAP, number
        _next_step(state)


def on_hello(state: MirrorState, theirs: Hello) -> None:
    """React to the tally in the peer's `Hello`, `theirs`: a standby adopts a higher one, a primary raises its own.

    The tally is a counter that reveals a server restored from a snapshot. A primary raises it only up to `tally_goal`.
    """
    if state.phase not in {MirrorPhase.TARGET, MirrorPhase.SECONDARY}:
        _next_step(state)
    elif theirs.tally > state.record.tally:
        state.persist(tally=theirs.tally)


def _next_step(state: MirrorState) -> None:
    """Raise the primary's tally by one, if the peer has the same tally and it is below `tally_goal`.

    Once both have reached the goal, let the activity log forget the synced changes. Does nothing without a goal or a
    connected peer.
    """
    own_tally, peer_hello = state.record.tally, state.peer_hello
    if state.tally_goal is None or not state.is_primary or state.session is None or peer_hello is None:
        return
    if peer_hello.tally == own_tally < state.tally_goal:
        state.persist(tally=own_tally + 1)
    elif peer_hello.tally == own_tally:
        state.tally_goal = None
        state.out.append(MayForget(state.session, state.sync_number))
