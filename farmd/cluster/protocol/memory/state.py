# SPDX-License-Identifier: Apache-2.0
"""All that one node remembers, and the questions that its parts ask of it."""

from __future__ import annotations

from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from farmd.cluster.protocol.memory.fitness import Fitness
from farmd.cluster.protocol.memory.hold_down import HoldDown
from farmd.cluster.protocol.memory.leases import Lease, Promises
from farmd.cluster.protocol.memory.pace import BeatPace
from farmd.cluster.protocol.memory.patience import SwitchPatience
from farmd.cluster.protocol.memory.peers import Peer
from farmd.cluster.protocol.values.commands import Command, Event, GuardClients, Happened, Remember
from farmd.cluster.protocol.values.messages import Propose, Start
from farmd.cluster.protocol.values.requests import RequestId
from farmd.cluster.protocol.values.settings import FAR_NS, NEVER_NS, RESTART_MARGIN_NS, Settings
from farmd.config.farm.values import BEATS_PER_LEASE
from farmd.model.cluster.bitmaps import CLOSED, Bitmaps
from farmd.model.cluster.buckets import NO_OWNERS, BitmapOf
from farmd.model.cluster.nodes import BootId, NodeId, Role
from farmd.model.cluster.view import NO_BALLOT, NO_CONFIG, Ballot, ConfigId, View, VoterSet, first_voter_set
from farmd.model.runtime.events import EventType


class Peers(dict[NodeId, Peer]):
    """The peers by node number. Looking up an unknown node gives a peer that was never heard."""

    def __missing__(self, node: NodeId) -> Peer:
        """Return a blank peer for the unknown `node`, without storing it."""
        return Peer(node)


class ConfigStatus(NamedTuple):
    """The state of configurations and voters that the engine around the core must know."""

    config_ids: AbstractSet[ConfigId]
    """The configurations that this node could use."""
    tables: ConfigId
    """The configuration whose tables the filter uses; NO_CONFIG before the first view."""
    voters: frozenset[NodeId]
    """All nodes that may be needed for a majority."""
    unwritten: VoterSet | None
    """The voter set that should be written to the disk, if any."""


@dataclass(slots=True, eq=False)
class State:
    """The memory of a node. `out` collects the commands of the event that is being handled, in order."""

    settings: Settings
    boot: BootId
    born_ns: int
    bitmap_of: BitmapOf
    disk: VoterSet | None
    """The voter set that a power loss would leave here; None on a node that never wrote one."""
    me: NodeId = field(init=False)
    peers: Peers = field(init=False)
    configs: dict[ConfigId, Settings] = field(init=False)
    """The configurations that this node could use: the one in force and its present farm.toml, if it has them."""
    newest: ConfigId = field(init=False)
    """The id of this node's current farm.toml."""
    tables: Settings | None = None
    """The configuration whose tables the filter uses; None until this engine has adopted a view."""
    tables_ns: int = NEVER_NS
    """Since when the filter uses them; NEVER_NS if it did before this engine came."""
    proven: Ballot | None = None
    """`since` of the newest set under which some node got a lease: that voter set is in force."""
    waiting: tuple[NodeId, Propose] | None = None
    """A proposal whose voter set is on its way to the disk."""
    writing: VoterSet | None = None
    """The voter set that is being written. Only one at a time, so that each covers the one that it replaces."""
    promises: Promises = field(init=False)
    lease: Lease = field(init=False)
    hold_down: HoldDown = field(init=False)
    fitness: Fitness = field(init=False)
    contact_ns: int = field(init=False)
    """This and the next two times are read on every heartbeat, so they are computed once."""
    promise_ns: int = field(init=False)
    heartbeat_ns: int = field(init=False)
    line: BootId = field(init=False)
    """The boot id of the first engine in this line of successors. See `Heartbeat.line`."""
    seq: int = 0
    pace: BeatPace = field(default_factory=BeatPace)
    out: list[Command] = field(default_factory=list)

    # The view that was adopted.
    view: View = field(init=False)
    adopted_ns: int = field(init=False)
    shares: tuple[int, ...] = field(init=False)
    contested: tuple[int, ...] = field(init=False)
    """Buckets that open as `fresh`; none once they have settled."""
    answered: tuple[RequestId, ...] = ()
    started: bool = False
    started_ns: int | None = None
    start: Start | None = None
    """The START of the adopted view, to be passed on to peers that missed it."""
    last_started: View | None = None
    replaced: View | None = None
    """The view that was in force before the last one that started."""
    failed_heard_ns: int | None = None
    """When a member that this view gave up was last heard; None once our share is open."""

    # Voting.
    promised_until_ns: int = NEVER_NS
    """Promises of earlier engines that are longer than `Settings.restart_ns` last until then."""
    voting: bool = False
    """A voter whose restart wait is over."""
    clear: bool = False
    clear_at_ns: int = NEVER_NS
    reserved: Ballot = NO_BALLOT
    """The highest ballot that this voter agreed to or adopted."""
    top_counter: int = 0
    patience: SwitchPatience = field(default_factory=SwitchPatience)

    # Serving.
    bitmaps: tuple[Bitmaps, ...] = field(init=False)
    written_deadline_ns: int = 0
    renewed_ns: int = NEVER_NS
    """From when the last lease counts."""
    vouched: frozenset[str] = frozenset()
    """Groups of databases that may be opened, by name (`vouching`)."""
    opened: bool = False
    """Whether this node's share of the adopted view is open in the filter."""
    lost: bool = False
    """The lease ran out while serving, and an event has said so."""
    holding: bool = False
    """Whether this node may have connections in buckets that moved away."""
    fresh: bool = False
    """Another live node may have connections of buckets that are ours now."""
    draining_since_ns: int = NEVER_NS
    """While `is_draining`: since when."""
    claimed_ns: int = NEVER_NS
    """When this node last repeated its PROMISE (`settling`)."""
    claims: dict[NodeId, tuple[int, ...]] = field(default_factory=dict)
    """The buckets that each peer's last PROMISE under the adopted view has claimed."""
    unanswered: tuple[int, ...] = field(init=False)
    """Buckets whose SYNs this node answers at `replay_ns`, if they are unanswered then."""
    replay_ns: int = FAR_NS
    gap_ns: int = 0
    """Only SYNs after this time are answered at `replay_ns`, and older ones a while later; 0: all at once."""
    counted: bool = False
    """`established` and `held` were counted under the adopted view."""
    established: int = 0
    held: int = 0

    # Leaving, being of no use to clients, and serving alone.
    leaving: bool = False
    halted: bool = False
    unfit: bool = False
    """Clients cannot reach this node: its service network is down, or its host lacks a VIP, interface or filter."""
    unfit_since_ns: int = 0
    deaf: bool = False
    """This node hears peers only by other networks: its service network is down, or another host gets its frames."""
    relieved: GuardClients = field(default_factory=GuardClients)
    """The groups of which another node can serve more rules, as the filter was told last."""
    alone: bool = False
    gateway: bool = False
    seen_leased_ns: int = NEVER_NS
    """When farmd last reported on the gateway while this node had a lease."""
    gateway_since_ns: int = NEVER_NS
    """Since when the gateway has answered without a break."""
    gateway_asked_ns: int = FAR_NS
    """When the gateway was last asked; `FAR_NS` if farmd does not say."""
    vote_until_ns: int = 0
    """Until then the tiebreaker's vote is ours; 0: it is not."""
    wants_vote: bool = False
    paused_at_ns: int = NEVER_NS
    missed_ns: int = 0
    """The time that this clock has missed in pauses up to `paused_at_ns`. An older vote ends that much earlier."""

    def __post_init__(self) -> None:
        """Derive the initial state from the settings and the disk's voter set: no members, all buckets closed."""
        settings, groups = self.settings, len(self.settings.weights)
        self.me, self.line = settings.me, self.boot
        self.peers = Peers()
        self.configs = {}
        self.learn(settings)
        self.newest = settings.config_id
        self.promises = Promises()
        self.hold_down = HoldDown(settings.timing)
        self.fitness = Fitness(settings.timing)
        voter_set = self.disk or first_voter_set(settings.everyone)
        self.lease = Lease()
        self.add_peers(voter_set.voters)
        if self.disk is not None:
            self.reserved = self.disk.since
        self.top_counter = self.reserved.counter
        owners = (NO_OWNERS,) * groups
        self.view = View(
            NO_BALLOT,
            frozenset(),
            settings.overrides.drained & settings.nodes,
            settings.overrides.weights or settings.weights,
            owners,
            settings.config_id,
            voter_set,
            lease_ns=settings.timing.lease_ns,
        )
        self.update_timing()
        self.adopted_ns = self.born_ns
        self.shares = self.contested = self.unanswered = (0,) * groups
        self.bitmaps = (CLOSED,) * groups

    @property
    def silent_until_ns(self) -> int:
        """The time until which a restarted voter must not vote, because earlier promises may still run (rule 7)."""
        return max(self.born_ns + self.settings.restart_ns, self.promised_until_ns + RESTART_MARGIN_NS)

    @property
    def serves(self) -> bool:
        """Whether this node is a member of the adopted view."""
        return self.me in self.view.members

    @property
    def is_draining(self) -> bool:
        """Whether this node is drained, and may still have connections in buckets that it gave away."""
        return self.holding and self.me in self.view.drained

    @property
    def is_node(self) -> bool:
        """Whether this node may serve clients at all, as opposed to a witness."""
        return self.settings.role is Role.NODE

    @property
    def decides_alone(self) -> bool:
        """Whether this node is a quorum by itself, because the others were removed or an administrator gave them up."""
        return self.disk is not None and self.disk.quorum({self.me})

    def peers_serving_outside(self, now_ns: int) -> frozenset[NodeId]:
        """Return the peers that serve outside this node's view; empty unless this node is a quorum by itself.

        That happens when an administrator told this node to decide alone although they were healthy.
        """
        if not self.decides_alone:
            return frozenset()
        return frozenset(
            node
            for node, peer in self.peers.items()
            if peer.last is not None and peer.last.leased and node not in self.view.members and self.hears(now_ns, node)
        )

    def is_invited(self, now_ns: int) -> bool:
        """Return whether this node has a lease while a live peer serves under a newer view, outside this node's view.

        An administrator has told that peer to decide alone, and it will invite this node into its next view.
        """
        return self.lease.deadline_ns > now_ns and any(
            peer.last is not None
            and peer.last.leased
            and peer.ballot > self.view.ballot
            and node not in self.view.members
            and self.alive(now_ns, node)
            for node, peer in self.peers.items()
        )

    def update_timing(self) -> None:
        """Recompute the heartbeat, contact, promise and lease times, from the settings and the adopted view's lease.

        A voter that lacks the view's configuration must still echo often enough for that lease.
        """
        timing = replace(self.settings.timing, lease_ns=self.view.lease_ns)
        self.contact_ns = self.settings.contact_ns
        self.heartbeat_ns = min(timing.heartbeat_ns, timing.lease_ns // BEATS_PER_LEASE[0] or FAR_NS)
        self.promise_ns = self.promises.length_ns = timing.promise_ns
        self.lease.new_view(self.view.voter_set, timing.lease_ns)

    def alive(self, now_ns: int, node: NodeId) -> bool:
        """Return whether this node and `node` have recently heard each other. True for this node itself."""
        return node == self.me or now_ns - self.peers[node].mutual_ns <= self.contact_ns

    def hears(self, now_ns: int, node: NodeId) -> bool:
        """Return whether this node has recently heard `node`, whether or not `node` hears it."""
        return node == self.me or now_ns - self.peers[node].heard_ns <= self.contact_ns

    def hears_majority(self, now_ns: int) -> bool:
        """Return whether this node is an active voter in two-way contact with a quorum (rule 4).

        Also False if it lacks a configuration with which to plan a view, or serves alone without its peer.
        """
        if not self.voting or self.halted or self.alone_blocks(now_ns):
            return False
        if not self._can_plan(now_ns):
            return False
        alive = {node for node in (self.me, *self.peers) if self.alive(now_ns, node)}
        return any(
            self.me in voter_set.voters and voter_set.quorum(alive)
            for voter_set in (self.voter_set, self.present_voter_set)
        )

    def alone_blocks(self, now_ns: int) -> bool:
        """Return whether this node serves alone, and can change no view by a majority until its peer is back."""
        return self.alone and not self.decides_alone and not any(self.alive(now_ns, node) for node in self.peers)

    def waits_outside(self, now_ns: int) -> bool:
        """Return whether other nodes serve and lead the cluster without this node.

        This node must then not propose itself in before its hold-down is over.
        """
        if not self.is_node or self.leaving or self.lease.deadline_ns > now_ns or self.outvotes(now_ns):
            return False
        return any(
            peer.last is not None
            and peer.last.leased
            and (peer.last.proposes or peer.last.alone)
            and (not self.serves or peer.ballot > self.view.ballot)
            and self.alive(now_ns, node)
            for node, peer in self.peers.items()
        )

    def proposes(self, now_ns: int) -> bool:
        """Return whether this voter may propose a new view: it hears a majority, and is not waiting to be let in."""
        return self.hears_majority(now_ns) and not self.waits_outside(now_ns)

    def unfit_nodes(self) -> frozenset[NodeId]:
        """Return the nodes, this one included, which report that clients cannot reach them."""
        peers = (node for node, peer in self.peers.items() if peer.last is not None and peer.last.unfit)
        return frozenset((*peers, self.me) if self.unfit else peers)

    @property
    def misses_somebody(self) -> bool:
        """Whether any bucket may have orphaned connections: a node failed or left, or this node has just come back."""
        before = self.replaced
        if before is None or self.me not in before.members:
            return True
        return bool(before.members - self.view.members) or any(peer.failed for peer in self.peers.values())

    @property
    def voter_set(self) -> VoterSet:
        """The voter set whose quorum a change needs. The disk's is ahead of the view's if a proposal failed."""
        voter_set = self.disk or self.view.voter_set
        return voter_set.founded() if voter_set.since == NO_BALLOT == self.proven else voter_set

    @property
    def voters(self) -> frozenset[NodeId]:
        """All nodes that vote by the view, the disk or the configuration."""
        return self.view.voter_set.voters.union(self.settings.voters, *(self.disk.lists if self.disk else ()))

    @property
    def present_voter_set(self) -> VoterSet:
        """The voter set whose quorum a change needs if it must not wait for disks: normally the adopted view's."""
        if self.decides_alone:
            return self.voter_set
        return self.view.voter_set if self.view.voter_set.since > NO_BALLOT < self.view.ballot else self.voter_set

    def quickest_voter_set(self, now_ns: int) -> VoterSet:
        """Return the adopted view's voter set if a quorum of its live voters can agree to it, else the disk's.

        These are `present_voter_set` and `voter_set`. A voter that has restarted knows only the set on its disk.
        """
        present = self.present_voter_set
        able = {node for node in present.voters if self.alive(now_ns, node) and not self.peers[node].refuses(present)}
        return present if present.quorum(able) else self.voter_set

    def has_voter_set(self, voter_set: VoterSet) -> bool:
        """Return whether a view with `voter_set` can be adopted without first writing that set to the disk.

        That is so if it is the disk's set or the adopted view's, but never while the disk has no set.
        """
        if self.disk is None:  # A node that has served alone has a view, but nothing on its disk.
            return False
        return voter_set == self.disk or (self.view.ballot > NO_BALLOT and voter_set == self.view.voter_set)

    def agrees(self, voter_set: VoterSet, *, started: bool) -> bool:
        """Return whether this node's disk allows it to adopt a view with `voter_set`.

        An empty disk accepts only a view that has `started`, or a cluster's first view.
        """
        founds = voter_set.since == NO_BALLOT
        if self.disk is None:
            return started or founds
        return self.has_voter_set(voter_set) or (voter_set.covers(self.disk) and not founds)

    def mark_voter_set_proven(self) -> None:
        """Mark the view's voter set as in force: some node has a lease under it, so a quorum has adopted it."""
        self.proven = self.view.voter_set.since

    def learn(self, settings: Settings) -> None:
        """Add `settings` to the configurations that this node could use, and its nodes to the peers."""
        self.configs[settings.config_id] = settings
        self.add_peers(settings.everyone)

    def add_peers(self, nodes: frozenset[NodeId]) -> None:
        """Add the `nodes` that are not yet known to the peers, so that their messages are accepted."""
        for node in sorted(nodes - self.peers.keys() - {self.me}):
            self.peers[node] = Peer(node)

    @property
    def has_config(self) -> bool:
        """Whether this node has the configuration in force."""
        return self.view.config_id in self.configs

    def offers(self) -> tuple[ConfigId, ...]:
        """Return the ids of the usable configurations: this node's farm.toml, then the one in force if that differs."""
        candidates = dict.fromkeys((self.newest, self.view.config_id))
        return tuple(config_id for config_id in candidates if config_id in self.configs)

    def _offered(self, node: NodeId) -> tuple[ConfigId, ...]:
        """Return the ids of the configurations that `node` could use, its farm.toml first; empty if never heard."""
        if node == self.me:
            return self.offers()
        last = self.peers[node].last
        return last.config_ids if last is not None else ()

    def has(self, node: NodeId, config_id: ConfigId) -> bool:
        """Return whether `node` could use the configuration `config_id`, by its last heartbeat."""
        return config_id in self._offered(node)

    def ready(self, config_id: ConfigId) -> bool:
        """Return whether `config_id` can come into force: every member that it names has it as its current farm.toml.

        A configuration that names less than half of the serving members cannot. It may be an old file that came back
        with its server, or lack the other nodes by mistake. A node that is removed on purpose is drained first.
        """
        if config_id not in self.configs:
            return False
        named = self.view.members & self.configs[config_id].nodes
        is_half = 2 * len(named) >= len(self.view.members - self.view.drained)
        return bool(named) and is_half and all(self._offered(node)[:1] == (config_id,) for node in named)

    def outvotes(self, now_ns: int) -> bool:
        """Return whether this node's farm.toml should come into force although it names no member: a quorum has it.

        The members are servers that were removed and run on. They never get that file, and they let in no node that
        lacks theirs.
        """
        if self.has_config or self.newest not in self.configs or not self.view.members:
            return False
        nodes = self.configs[self.newest].nodes
        alive = (node for node in (self.me, *self.peers) if self.alive(now_ns, node))
        alike = {node for node in alive if self._offered(node)[:1] == (self.newest,)}
        return not nodes & self.view.members and bool(nodes & alike) and self.voter_set.quorum(alike)

    def _can_plan(self, now_ns: int) -> bool:
        """Return whether this node has a configuration with which to plan the next view.

        It needs the one in force or a ready successor, unless no live peer has the one in force either.
        """
        config_id = self.view.config_id
        if not self.configs:
            return False
        if config_id in self.configs or not self.view.members or self.ready(self.newest) or self.outvotes(now_ns):
            return True
        return not any(self.alive(now_ns, node) and self.has(node, config_id) for node in self.peers)

    def remember(self, voter_set: VoterSet) -> None:
        """Queue the command to write `voter_set` to the disk, unless another set is being written."""
        if self.writing is None:
            self.add_peers(voter_set.voters)
            self.writing = voter_set
            self.out.append(Remember(voter_set))

    def config_status(self) -> ConfigStatus:
        """Return the usable configurations, the filter's tables, the voters, and a voter set that is being written."""
        tables = NO_CONFIG if self.tables is None else self.tables.config_id
        return ConfigStatus(self.configs.keys(), tables, self.voter_set.voters, self.writing)

    def record_ballot(self, ballot: Ballot) -> None:
        """Record the counter of a `ballot` that was seen, so that this node's next ballot is above it."""
        self.top_counter = max(self.top_counter, ballot.counter)

    def emit(self, kind: EventType, text: str, **data: object) -> None:
        """Queue an event for the log, with the sentence `text` and the values `data`."""
        self.out.append(Happened(Event(kind, text, data)))

    def name(self, node: NodeId) -> str:
        """Return the name of `node` for use in messages."""
        return self.settings.name(node)

    def check_invariants(self) -> None:
        """Raise AssertionError if the node contradicts itself (for tests and simulation)."""
        for bitmaps, share in zip(self.bitmaps, self.shares, strict=True):
            assert bitmaps.own & bitmaps.held == 0, "a bucket is both owned and held"
            assert bitmaps.fresh & ~bitmaps.own == 0, "a bucket is fresh but not owned"
            assert bitmaps.own & ~share == 0, "a bucket is open that the adopted view gives to another node (rule 5)"
            assert self.is_node or bitmaps.claims == 0, "a witness serves"
        assert not self.opened or (self.started and self.lease.proven), "opened without START and lease (rule 6)"
        assert self.voting or not self.clear, "a voter echoes leases in its restart wait (rule 7)"
        assert self.reserved >= self.view.ballot, "a ballot was adopted below one that was refused (rule 4)"
