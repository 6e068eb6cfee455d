# SPDX-License-Identifier: Apache-2.0
"""The protocol with one safeguard removed at a time. A simulator that does not notice proves nothing."""

from __future__ import annotations

from contextlib import AbstractContextManager
from enum import StrEnum

from farmd.cluster.protocol.core import Node
from farmd.cluster.protocol.election import Election
from farmd.cluster.protocol.memory.leases import Lease, Promises
from farmd.cluster.protocol.memory.peers import Peer, boot_tag
from farmd.cluster.protocol.values.commands import Command, Send
from farmd.cluster.protocol.values.messages import Heard
from farmd.cluster.protocol.values.settings import NEVER_NS, Settings
from farmd.model.cluster.nodes import BootId, NodeId
from farmd.model.cluster.view import Ballot, VoterSet
from tests.sim.host import Host
from tests.sim.patching import Patch, patched
from tests.sim.world import World


class Mutant(StrEnum):
    """Which safeguard is missing, with its rule."""

    NO_PROMISE = "no promise (rule 2)"
    PROMISE_BEFORE_ARRIVAL = "promise from before the arrival, as after a step of the clock (rule 2)"
    LEASE_FROM_ACK = "lease from ack time (rule 3)"
    NO_RESIDUAL_WAIT = "no residual wait (rule 6)"
    BALLOT_REUSE = "ballot reuse after restart"
    NO_RESTART_WAIT = "no restart wait (rule 7)"
    EXTEND_BEFORE_START = "extend before start (rules 3, 6)"
    OPEN_BEFORE_LEASE = "open at START without a lease under it (rule 6)"
    PROMISE_BEFORE_RELEASE = "promise before release (rule 5)"
    NO_TWO_WAY = "no two-way rule (rule 2; availability)"


def _promise_nothing(self: Promises, now_ns: int, node: NodeId, boot: BootId, ballot: Ballot) -> None:
    pass


def _early(self: World, host: Host, true_ns: int) -> int:
    return host.clock.local(true_ns) - self.farm.timing.heartbeat_ns


def _from_ack(self: Lease, now_ns: int, voter: NodeId, seq: int, clear: bool) -> bool:
    return clear and self._extend(now_ns, voter, now_ns)


def _no_wait(self: Promises, now_ns: int, ballot: Ballot, moved: object) -> int:
    return NEVER_NS


def _reused_ballot(self: Election) -> Ballot:
    state = self._state
    return Ballot(max(state.top_counter, state.reserved.counter) + 1, state.me, BootId(0))


def _extend_early(self: Lease, now_ns: int, voter: NodeId, seq: int, clear: bool) -> bool:
    """Any voter's echo extends the deadline; what is gained still waits for clear ones."""
    proven = self.proven
    moved = self._extend(now_ns, voter, self._sent.get(seq))
    early: set[NodeId] = self.__dict__.setdefault("clear_voters", set())
    if clear:
        early.add(voter)
    self.proven = proven or (self.proven and self._voter_set.quorum(early & set(self._echoed)))
    return moved or self.proven != proven


def _forget_early(self: Lease, voter_set: VoterSet, length_ns: int) -> None:
    self._voter_set, self._voters, self._length_ns = voter_set, voter_set.voters, length_ns
    self._echoed.clear()
    self.proven = False
    self.__dict__["clear_voters"] = set()


def _still_proven(self: Lease, voter_set: VoterSet, length_ns: int) -> None:
    self._voter_set, self._voters, self._length_ns = voter_set, voter_set.voters, length_ns
    self._echoed.clear()


def _send_first(self: Node) -> list[Command]:
    out, self._state.out = self._state.out, []
    return sorted(out, key=lambda command: not isinstance(command, Send))


_SAYS_OF = Peer.entry_for


def _always_heard(self: Peer, node: NodeId, boot: BootId) -> tuple[int, Heard]:
    return _SAYS_OF(self, node, boot) or (0, Heard(node, boot_tag(boot), 0, False))


_PATCHES: dict[Mutant, list[Patch]] = {
    Mutant.NO_PROMISE: [(Promises, "give", _promise_nothing)],
    Mutant.PROMISE_BEFORE_ARRIVAL: [(World, "arrived_ns", _early)],
    Mutant.LEASE_FROM_ACK: [(Lease, "echoed", _from_ack)],
    Mutant.NO_RESIDUAL_WAIT: [(Promises, "blocking", _no_wait)],
    Mutant.BALLOT_REUSE: [(Election, "_new_ballot", _reused_ballot)],
    Mutant.NO_RESTART_WAIT: [(Settings, "restart_ns", property(lambda self: 0))],
    Mutant.EXTEND_BEFORE_START: [(Lease, "echoed", _extend_early), (Lease, "new_view", _forget_early)],
    Mutant.OPEN_BEFORE_LEASE: [(Lease, "new_view", _still_proven)],
    Mutant.PROMISE_BEFORE_RELEASE: [(Node, "_take_commands", _send_first)],
    Mutant.NO_TWO_WAY: [(Peer, "entry_for", _always_heard)],
}


def mutated(mutant: Mutant | None) -> AbstractContextManager[None]:
    """The protocol without this safeguard, as long as the context lasts."""
    return patched(_PATCHES[mutant] if mutant else ())
