# SPDX-License-Identifier: Apache-2.0
"""The state that an engine (the predecessor) leaves to the engine that replaces it on the same server (the successor).

To its peers the successor looks like the same engine after a short stall: it knows every promise, the ballot that it
refuses to go below, the adopted view, and what the filter has. All times are CLOCK_BOOTTIME, so a handover may be late.
But after the handover the predecessor must do nothing more, neither in the kernel nor on the network.

Boot id and sequence numbers are not handed over, because the keys of datagrams depend on them. Neither are echoes of
the predecessor's heartbeats, nor anything that peers or the daemon will repeat soon. The successor's heartbeats name
the first boot id of the line, so that voters support it at once. The handover is plain JSON with the messages' own
binary form in it, so the next release reads it, too.
"""

from __future__ import annotations

from dataclasses import astuple, replace
from typing import Any, NewType, TypeVar

from farmd.cluster.protocol.memory.peers import Peer
from farmd.cluster.protocol.memory.state import State
from farmd.cluster.protocol.penalty import update_guard
from farmd.cluster.protocol.serving import write_routes
from farmd.cluster.protocol.values.binary import WireError, read_voter_set, voter_set_text
from farmd.cluster.protocol.values.commands import WantVote, WriteBitmaps, WriteLease, WriteTables
from farmd.cluster.protocol.values.messages import ClusterMessage, Heartbeat, Propose, Start, decode, encode
from farmd.model.cluster.bitmaps import Bitmaps
from farmd.model.cluster.nodes import BootId, NodeId
from farmd.model.cluster.unavailability import Unavailability
from farmd.model.cluster.view import NO_CONFIG, Ballot, ConfigId, View

Handover = NewType("Handover", dict[str, Any])

_PLAIN = {
    # Voting (rules 4, 6, 7).
    "born_ns": "born_ns",
    "voting": "voting",
    "clear": "clear",
    "clear_at_ns": "clear_at_ns",
    "top_counter": "top_counter",
    # The adopted view (rules 5, 6), and what the filter has (rule 3).
    "adopted_ns": "adopted_ns",
    "started": "started",
    "started_ns": "started_ns",
    "failed_heard_ns": "failed_heard_ns",
    "tables_ns": "tables_ns",
    "written_deadline_ns": "written_deadline_ns",
    "opened": "opened",
    "lost": "lost",
    "holding": "holding",
    "fresh": "fresh",
    "held_since_ns": "draining_since_ns",
    # Serving without a majority.
    "alone": "alone",
    "gateway": "gateway",
    "gateway_since_ns": "gateway_since_ns",
    "vote_until_ns": "vote_until_ns",
    "wants_vote": "wants_vote",
}
"""Each key of the handover, and its attribute of `State`. Other releases know the keys: rename only attributes."""
_PLAIN_OF_PEER = {
    "heard_ns": "heard_ns",
    "mutual_ns": "mutual_ns",
    "steady_ns": "steady_ns",
    "supported_seq": "supported_seq",
    "idle_ns": "idle_ns",
    "gone_boot": "gone_boot",
    "failed": "failed",
}

Kind = TypeVar("Kind", bound=ClusterMessage)


def export_state(state: State) -> Handover | None:
    """Halt this engine's core, and return everything that the successor must know.

    Returns None, and halts nothing, while the node waits for its disk or leaves the cluster.
    """
    if state.halted or state.leaving or state.writing is not None:
        return None
    state.halted = True
    handover = {key: getattr(state, name) for key, name in _PLAIN.items()}
    handover |= {
        "line": state.line,
        "promises": [[*key, until_ns, ballot] for key, (until_ns, ballot) in state.promises.given.items()],
        "reserved": state.reserved,
        "proven": state.proven,
        "disk": state.disk and voter_set_text(state.disk),
        "view": _packed(Propose(state.view, state.started, state.answered)),
        "start": _packed(state.start),
        "last_started": _packed_view(state.last_started),
        "replaced": _packed_view(state.replaced),
        "contested": state.contested,
        "planes": [astuple(bitmaps) for bitmaps in state.bitmaps],
        "tables": NO_CONFIG if state.tables is None else state.tables.config_id,
        # The successor checks for missing listeners and for a missing farmd by itself.
        "hindrances": [
            [*key, count] for key, count in state.fitness.there.items() if key[1] is Unavailability.NOT_WELL
        ],
        **({"last_resort": sorted(state.fitness.last_resort)} if state.fitness.last_resort else {}),
        "peers": {
            node: {key: getattr(peer, name) for key, name in _PLAIN_OF_PEER.items()}
            | {
                "last": _packed(peer.last and replace(peer.last, seq=peer.seq)),
                "supported_ballot": peer.supported_ballot,
            }
            for node, peer in state.peers.items()
        },
    }
    return Handover(handover)


def import_state(state: State, now_ns: int, handover: Handover) -> None:
    """Restore the previous engine's `handover` into `state`, and queue the commands that write the filter again.

    The lease stands, and only new echoes extend it.

    Raises LookupError, TypeError or ValueError if this release cannot read the handover.
    """
    for key, name in _PLAIN.items():
        setattr(state, name, handover[key])
    state.promises.given = {
        (NodeId(node), BootId(line)): (until_ns, Ballot(*ballot))
        for node, line, until_ns, ballot in handover["promises"]
    }
    state.line = BootId(handover["line"])
    state.reserved = Ballot(*handover["reserved"])
    state.proven = handover["proven"] and Ballot(*handover["proven"])
    state.disk = handover["disk"] and read_voter_set(handover["disk"])
    proposal = _unpacked(handover["view"], Propose)
    if proposal is None:
        raise WireError("a handover without a view")
    state.view, state.answered = proposal.view, proposal.answered
    state.start = _unpacked(handover["start"], Start)
    state.last_started, state.replaced = _unpacked_view(handover["last_started"]), _unpacked_view(handover["replaced"])
    for node, peer_data in handover["peers"].items():
        state.peers[NodeId(int(node))] = _peer(NodeId(int(node)), peer_data)
    state.fitness.last_resort = frozenset(handover.get("last_resort", ()))
    for group, cause, count in handover["hindrances"]:
        state.fitness.change(now_ns, group, Unavailability(cause), count)
    _restore_filter(state, handover)
    # The core sends this only on a change, and the successor's shell has not heard it yet.
    state.out.append(WantVote(state.wants_vote))


def _restore_filter(state: State, handover: Handover) -> None:
    """Restore the filter's state from `handover`, and queue commands that write it again: the filter may be new."""
    state.bitmaps = tuple(Bitmaps(*bitmaps) for bitmaps in handover["planes"])
    state.contested = tuple(handover["contested"])
    state.shares = state.unanswered = (0,) * len(state.bitmaps)
    if handover["tables"] != NO_CONFIG:
        state.tables = state.settings = state.configs[ConfigId(handover["tables"])]
        state.out.append(WriteTables(state.tables.config_id))
    if state.view.config_id == state.settings.config_id:
        state.shares = state.view.shares(state.me, state.bitmap_of)
    state.vouched = frozenset(
        name for name, group_bitmaps in zip(state.settings.groups, state.bitmaps, strict=False) if group_bitmaps.own
    )
    state.add_peers(state.view.voter_set.voters)
    state.update_timing()
    state.lease.deadline_ns, state.lease.proven = state.written_deadline_ns, state.opened
    state.out += [WriteBitmaps(state.bitmaps), WriteLease(state.written_deadline_ns)]
    if state.start is not None:
        write_routes(state, state.start.holders)
    update_guard(state)


def _peer(node: NodeId, known: dict[str, Any]) -> Peer:
    plain = {name: known[key] for key, name in _PLAIN_OF_PEER.items()}
    last = _unpacked(known["last"], Heartbeat)
    return Peer(node, last, last.seq if last else 0, supported_ballot=Ballot(*known["supported_ballot"]), **plain)


def _packed(message: ClusterMessage | None) -> str | None:
    """Encode `message` in its binary form, as hex text for the handover. None stays None."""
    return None if message is None else encode(message).hex()


def _packed_view(view: View | None) -> str | None:
    """Encode `view` as hex text for the handover, wrapped in a `Propose`. None stays None."""
    return None if view is None else _packed(Propose(view, True, ()))


def _unpacked(text: str | None, kind: type[Kind]) -> Kind | None:
    """Decode the hex `text` as a message of the class `kind`; None stays None. Raises WireError for another class."""
    message = None if text is None else decode(bytes.fromhex(text))
    if message is not None and not isinstance(message, kind):
        raise WireError(f"{kind.__name__} was expected")
    return message


def _unpacked_view(text: str | None) -> View | None:
    """Decode the view from hex text that `_packed_view` made. None stays None."""
    proposal = _unpacked(text, Propose)
    return None if proposal is None else proposal.view
