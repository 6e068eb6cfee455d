# SPDX-License-Identifier: Apache-2.0
"""A node's knowledge of one other member, from the heartbeats that it has received."""

from __future__ import annotations

from dataclasses import dataclass

from farmd.cluster.protocol.values.messages import Heard, Heartbeat, Repeat
from farmd.cluster.protocol.values.settings import NEVER_NS
from farmd.model.cluster.nodes import BootId, NodeId
from farmd.model.cluster.view import NO_BALLOT, Ballot, VoterSet

_SEARCH_NS, _DETOUR_NS = 30_000_000_000, 10_000_000_000
"""How long a silent peer gets broadcast frames, and how long they go on after the last reason for them."""
_LOSS_SAMPLES = 32


def boot_tag(boot: BootId) -> int:
    """Return the low 32 bits of a boot id. Echoes carry them, so that one for an older engine run does not count."""
    return boot & 0xFFFFFFFF


@dataclass(slots=True)
class Peer:
    """One other member. All times are receive times on this node's clock, `NEVER_NS` if it has not happened."""

    id: NodeId
    last: Heartbeat | None = None
    """The peer's newest full heartbeat, which may have been repeated. Its numbers are in `seq` and `heard_seqs`."""
    seq: int = 0
    heard_seqs: tuple[int, ...] = ()
    """The echoed sequence numbers of the peer's newest `Repeat`; empty if its newest heartbeat came in full."""
    mine: Heard | None = None
    """The peer's entry about this engine run in its last heartbeat; None if it does not hear this run."""
    mine_place: int = 0
    mine_seq: int = 0
    """Our heartbeat that it names."""
    heard_ns: int = NEVER_NS
    """When it was last heard; while it is spared, also by a voter (`beating`)."""
    direct_ns: int = NEVER_NS
    """When its newest heartbeat came."""
    told_seq: int = 0
    """The newest of its heartbeats that a voter has named while it was spared."""
    met_ns: int = NEVER_NS
    """When this incarnation was heard first."""
    mutual_ns: int = NEVER_NS
    """When the peer last said that it hears this engine run: contact in both directions."""
    steady_ns: int = NEVER_NS
    """Since when contact both ways has had no gap."""
    back_ns: int = NEVER_NS
    """When contact with this incarnation came back after a gap. Its lease, or ours, may have ended in the gap."""
    supported_seq: int = 0
    supported_ballot: Ballot = NO_BALLOT
    """The newest of its heartbeats that we stand by as a voter, and under which view (rule 2)."""
    idle_ns: int = NEVER_NS
    """Since when it has said, under our view, that it holds no lease; NEVER_NS while that is not so."""
    disk: VoterSet | None = None
    """The voter set on its disk, as it last told a proposer here."""
    gone_boot: BootId | None = None
    """The incarnation that said goodbye."""
    failed: bool = False
    """The peer fell out of a view without a `Goodbye`, and has not been let in since."""
    resent_ns: int = NEVER_NS
    """When we last helped it to a view that it missed."""
    astray_ns: int = NEVER_NS
    """When it last seemed that what we send does not reach it."""
    loss: float = 0.0
    """The share of its last heartbeats that came after a gap. So one outage counts once, however long it was."""

    @property
    def ballot(self) -> Ballot:
        """The ballot of the view that the peer has adopted, by its last heartbeat; NO_BALLOT if it was never heard."""
        return self.last.ballot if self.last else NO_BALLOT

    @property
    def boot(self) -> BootId | None:
        """The boot id of the peer's engine, by its last heartbeat; None if it was never heard."""
        return self.last.boot if self.last else None

    @property
    def line(self) -> BootId | None:
        """The boot id of the first engine in the peer's line of successors (`Heartbeat.line`); None if never heard."""
        return self.last.line or self.last.boot if self.last else None

    @property
    def left(self) -> bool:
        """Whether the peer has left the cluster with a `Goodbye`, and has not come back since."""
        return self.gone_boot is not None and (self.last is None or self.last.boot == self.gone_boot)

    @property
    def proposes(self) -> bool:
        """Whether the peer's last heartbeat says that it may propose views."""
        return self.last is not None and self.last.proposes

    def refuses(self, voter_set: VoterSet) -> bool:
        """Return whether the peer cannot adopt a view with `voter_set`.

        That is so if the set does not cover the one on the peer's disk, and the peer's view is older than the set.
        """
        return self.disk is not None and self.ballot < voter_set.since and not voter_set.covers(self.disk)

    def accept(self, arrived_ns: int, message: Repeat, me: NodeId, boot: BootId) -> bool:
        """Record a heartbeat of this peer. Returns False if it is outdated, or comes from an engine that has left.

        `me` and `boot` are this node's.
        """
        heartbeat, seq, heard_seqs = message
        if heartbeat.boot == self.gone_boot:
            return False
        if self.last is None or heartbeat.boot != self.last.boot:
            self.steady_ns = self.mutual_ns = NEVER_NS
            self.supported_ballot, self.met_ns, self.told_seq = NO_BALLOT, arrived_ns, 0
        elif seq <= self.seq:
            return False
        if heartbeat is not self.last:
            self.last = heartbeat
            self.mine_place, self.mine = self.entry_for(me, boot) or (0, None)
        if self.mine is not None:
            self.mine_seq = heard_seqs[self.mine_place] if heard_seqs else self.mine.seq
        self.seq, self.heard_seqs, self.direct_ns = seq, heard_seqs, arrived_ns
        if arrived_ns > self.heard_ns:
            self.heard_ns = arrived_ns
        return True

    def update_loss(self, is_gap: bool) -> None:
        """Update the peer's moving loss rate. `is_gap`: a heartbeat was lost just before the newest one."""
        self.loss += (is_gap - self.loss) / _LOSS_SAMPLES

    def record_mutual_contact(self, arrived_ns: int, gap_ns: int) -> None:
        """Record that a heartbeat of the peer says that it hears this node.

        A silence longer than `gap_ns` before it restarts the time of steady contact.
        """
        if arrived_ns - self.mutual_ns > gap_ns:
            self.steady_ns = arrived_ns
            self.back_ns = NEVER_NS if self.mutual_ns == NEVER_NS else arrived_ns
        if arrived_ns > self.mutual_ns:
            self.mutual_ns = arrived_ns

    def hear_of(self, arrived_ns: int, seq: int) -> None:
        """Count the peer as heard at `arrived_ns`, because a voter has named its heartbeat `seq`.

        That heartbeat was not sent to this node, and says the same as the peer's last one.
        """
        self.told_seq = seq
        if arrived_ns > self.heard_ns:
            self.heard_ns = arrived_ns
            if self.mine is not None:
                self.mutual_ns = arrived_ns

    def entry_for(self, node: NodeId, boot: BootId) -> tuple[int, Heard] | None:
        """Return the position and entry with which the peer's last heartbeat names the engine run `boot` of `node`.

        Returns None if the peer does not hear that run.
        """
        heard, tag = () if self.last is None else self.last.heard, boot_tag(boot)
        return next(
            ((place, entry) for place, entry in enumerate(heard) if entry.node == node and entry.boot_tag == tag), None
        )

    def is_astray(self, now_ns: int, gap_ns: int, since_ns: int, *, misses_ours: bool = False) -> bool:
        """Return whether this node's datagrams may be missing the peer, so that broadcast frames are needed.

        They may if the peer is `deaf`, has not said for `gap_ns` that it hears us, or misses our latest heartbeats
        (`misses_ours`). A host that claims the peer's address, or sends from its MAC address, gets the frames that are
        meant for the peer. The time of such a sign is stored, and the result stays True for `_DETOUR_NS` after it. We
        stop trying when the peer has been silent for long, counted from `since_ns` at the earliest.
        """
        silent_ns = now_ns - max(self.mutual_ns, since_ns)
        deaf = self.last is not None and self.last.deaf
        if (deaf or misses_ours or gap_ns < silent_ns) and silent_ns < _SEARCH_NS and not self.left:
            self.astray_ns = now_ns
        return now_ns - self.astray_ns < _DETOUR_NS

    def forgive(self, now_ns: int, for_ns: int) -> None:
        """Move the times at which the peer was heard `for_ns` later, because this node stalled that long (rule 8)."""
        if self.heard_ns != NEVER_NS:
            self.heard_ns = min(now_ns, self.heard_ns + for_ns)
        if self.mutual_ns != NEVER_NS:
            self.mutual_ns = min(now_ns, self.mutual_ns + for_ns)

    def heard(self, ballot: Ballot) -> Heard | None:
        """Return the entry about this peer for this node's heartbeat under `ballot`; None if it was never heard."""
        if self.last is None:
            return None
        supported = self.supported_ballot == ballot and ballot != NO_BALLOT
        seq = self.supported_seq if supported else self.seq
        return Heard(self.id, boot_tag(self.last.boot), seq, supported)
