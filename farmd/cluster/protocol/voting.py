# SPDX-License-Identifier: Apache-2.0
"""A voter's part: to promise leases to nodes that it hears (rule 2), and to answer proposers of views (rule 4)."""

from __future__ import annotations

from farmd.cluster.protocol.memory.peers import Peer
from farmd.cluster.protocol.memory.state import State
from farmd.cluster.protocol.serving import beat
from farmd.cluster.protocol.values.commands import Send
from farmd.cluster.protocol.values.messages import Heartbeat, PreVote, PreVoteReply
from farmd.model.cluster.nodes import NodeId
from farmd.model.cluster.view import NO_BALLOT, Ballot


def support(state: State, now_ns: int, arrived_ns: int, peer: Peer, heartbeat: Heartbeat) -> None:
    """Promise to support the lease of `peer`, whose `heartbeat` has this voter's ballot (rule 2).

    The first echo under a view is sent at once, because the peer may be waiting for it to open its buckets.

    A restarted engine that is not a successor gets no promise until our promises to the earlier engine end. Both
    engines may be running, on two servers of which one is a clone of the other.
    """
    line = heartbeat.line or heartbeat.boot
    first = peer.supported_ballot != heartbeat.ballot
    if first and heartbeat.line and state.promises.forbids(now_ns, peer.id, {line, heartbeat.boot}):
        return
    state.promises.give(arrived_ns, peer.id, line, heartbeat.ballot)
    peer.supported_seq, peer.supported_ballot = peer.seq, heartbeat.ballot
    if first and state.clear and peer.id in state.view.members and state.me in state.voters:
        beat(state, now_ns, peer.id)


def on_prevote(state: State, now_ns: int, sender: NodeId, message: PreVote) -> None:
    """Answer the pre-vote of `sender`: agree if its ballot is the highest seen and the disk accepts its voter set.

    Lower ballots are refused from then on. A new voter set is first written to the disk, and only a repeated pre-vote
    gets the answer. A node that may not vote, or serves alone, does not answer.
    """
    state.record_ballot(message.ballot)
    if not state.voting or state.alone_blocks(now_ns):
        return
    granted = message.ballot > state.view.ballot and message.ballot >= state.reserved
    granted = granted and state.agrees(message.voter_set, started=False)
    if granted:
        state.reserved = message.ballot
    if granted and state.disk is not None and not state.has_voter_set(message.voter_set):
        # Write it before the view comes, so that nobody's lease waits for a disk then. The proposer asks again soon.
        state.remember(message.voter_set)
        return
    reply(state, now_ns, sender, message.ballot, granted=granted)


def reply(state: State, now_ns: int, to: NodeId, ballot: Ballot, *, granted: bool) -> None:
    """Send the proposer `to` whether this voter agrees (`granted`) to `ballot`.

    The reply also has this voter's own ballots, its running promises, and the voter set on its disk.
    """
    # A view that one node made alone binds nobody: the proposer must not fetch it and close everything for it.
    adopted = NO_BALLOT if state.alone else state.view.ballot
    highest = max(state.reserved, state.view.ballot)
    remaining = state.promises.remaining(now_ns)
    state.out.append(Send(to, PreVoteReply(ballot, granted, adopted, highest, remaining, state.disk)))
