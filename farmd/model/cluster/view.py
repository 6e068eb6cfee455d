# SPDX-License-Identifier: Apache-2.0
"""The view: the one thing that the nodes of a farm agree on. The voter set: the voters that must agree to a view."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, replace
from typing import NamedTuple, NewType

from farmd.model.cluster.buckets import NOBODY, BitmapOf, assign, bitmap_of
from farmd.model.cluster.nodes import MAX_NODES, BootId, NodeId

ConfigId = NewType("ConfigId", int)
"""Which configuration: 64 bits of a digest over all that nodes must agree on in farm.toml, and the hash key."""
NO_CONFIG = ConfigId(0)

Voters = frozenset[NodeId]


class Ballot(NamedTuple):
    """A view's number. The boot id makes it unique per incarnation, so that no disk is needed to avoid reuse."""

    counter: int
    proposer: NodeId
    boot: BootId

    def __str__(self) -> str:
        return f"{self.counter}.{self.proposer}.{self.boot & 0xFFFF:04x}"


NO_BALLOT = Ballot(0, NodeId(0), BootId(0))
"""Below every ballot that was ever proposed."""


@dataclass(frozen=True, slots=True)
class VoterSet:
    """Who must agree to a view, and what a voter keeps on its disk about that.

    A set has one list of voters, and more while a change is under way; a quorum is a majority of *each*. A node adopts
    a view with another set only when that set is on the node's disk. It replaces the set on its disk only by a set
    that *covers* it:

    1. *Add.* A new list goes behind the others. They stay, so the new set covers the old one.
    2. *End.* When a lease was granted under a set, the next set may keep only its last list. The next set names that
       set as `settled`, and so covers every set that is not newer than that.
    3. *Found.* The first set asks for everybody. Once a lease was granted under it, everybody has it on disk, and a
       majority of all is enough: a farm that has just begun can give up a server without that server's consent.

    **Why a farm stays one.** Say a lease was granted under a set R. A majority of each of its lists has adopted a view
    with R, and has R on disk, until a set that covers R replaces it. A proposer that gathers a quorum for another set
    Q that shares a list with R meets one of these voters, which refuses unless Q covers R. So Q has R's last list too,
    or was made from a successor of R. Either way R's successors and Q share a list, and two majorities of one list
    meet.
    """

    since: Ballot
    """The ballot that brought it."""
    lists: tuple[Voters, ...]
    """The newest is the last."""
    settled: Ballot = NO_BALLOT

    @property
    def voters(self) -> Voters:
        """All nodes that are on any of the set's lists of voters."""
        return frozenset().union(*self.lists)

    def quorum(self, nodes: AbstractSet[NodeId]) -> bool:
        """Return whether `nodes` include a majority of each list of voters."""
        return all(2 * len(voters & nodes) > len(voters) for voters in self.lists)

    def needs(self, node: NodeId) -> bool:
        """Return whether no list of voters has a majority without `node`, so that nothing is decided without it."""
        return all(2 * len(voters - {node}) <= len(voters) for voters in self.lists)

    def reached(self, values: Mapping[NodeId, int]) -> int:
        """Return the highest value that a majority of each list of voters reaches or exceeds in `values`.

        `values` must have entries for such a quorum.
        """
        tops = []
        for voters in self.lists:
            ranked = sorted((values[node] for node in voters if node in values), reverse=True)
            tops.append(ranked[len(voters) // 2])
        return min(tops)

    def covers(self, old: VoterSet) -> bool:
        """Return whether this voter set may safely replace `old` on a voter's disk."""
        if self.settled > NO_BALLOT and old.since <= self.settled:
            return True
        if old.since == NO_BALLOT and old.voters in self.lists:
            return True
        return self == old or set(old.lists) <= set(self.lists)

    def founded(self) -> VoterSet:
        """Return the voter set that follows a new cluster's `first_voter_set`: a single list of all members."""
        return VoterSet(NO_BALLOT, (self.voters,))

    def adding(self, ballot: Ballot, *more: Voters) -> VoterSet:
        """Return this voter set under `ballot`, with the lists `more` behind those that it has."""
        kept = tuple(voters for voters in self.lists if voters not in more)
        return VoterSet(ballot, (*kept, *dict.fromkeys(more)), self.settled)

    def covering(self, ballot: Ballot, others: Iterable[VoterSet], target: Voters) -> VoterSet:
        """Return this voter set under `ballot`, extended by the lists of `others`, so that it may replace each of them.

        The last list of voters is `target` if any of the sets has that list; otherwise this set's last list stays last.
        """
        lists = dict.fromkeys(voters for voter_set in (self, *others) for voters in voter_set.lists)
        return VoterSet(ballot, tuple(lists), self.settled).adding(
            ballot, target if target in lists else self.lists[-1]
        )

    def ended(self, ballot: Ballot) -> VoterSet:
        """Return the voter set under `ballot` that keeps only the newest list, which ends a change of voters.

        A lease must have been granted under this voter set.
        """
        return VoterSet(ballot, self.lists[-1:], self.since)


ABOVE_ALL = 1_000_000
"""A node that goes on without a lost majority raises its counters by this, above any that the majority has used."""


def voter_set_of_one(node: NodeId, latest: Ballot) -> VoterSet:
    """Return the voter set by which `node` decides alone, on a person's command. It covers all earlier sets.

    `latest`: the highest ballot that `node` knows.
    """
    ballot = Ballot(latest.counter + ABOVE_ALL, node, latest.boot)
    return VoterSet(ballot, (frozenset({node}),), ballot)


NO_VOTER_SET = VoterSet(NO_BALLOT, (frozenset(),))
"""Nobody is a majority of it."""


def first_voter_set(everyone: frozenset[NodeId]) -> VoterSet:
    """Return the voter set of a new cluster: every member must agree once, also members that will not vote.

    A server with an empty disk cannot know whether the others have long been a farm without it. Only they know.
    """
    return VoterSet(NO_BALLOT, tuple(frozenset({node}) for node in sorted(everyone)))


@dataclass(frozen=True, slots=True)
class Departures:
    """The nodes that have the command to leave, and wait for their connections to end."""

    waiting: frozenset[NodeId] = frozenset()
    drained: frozenset[NodeId] = frozenset()
    """The waiting nodes that are drained for this reason only. Their drain ends with their departure."""


NO_DEPARTURES = Departures()


@dataclass(frozen=True, slots=True)
class View:
    """Members, weights and the owner of every bucket, under one ballot.

    `weights` and `owners` have one entry a group, in the order of the configuration in force. A weights entry is
    `bytes` of length `MAX_NODES`: byte n is the weight of node n, kept also for nodes that are away, so that they come
    back as they were. An owners entry is an owner map (see `farmd.model.cluster.buckets`). `drained` nodes stay members
    and own nothing, unless all others are away, unavailable or have no weight.
    `unavailable` nodes own nothing in that group: its application does not work there. () if nobody is.
    """

    ballot: Ballot
    members: frozenset[NodeId]
    drained: frozenset[NodeId]
    weights: tuple[bytes, ...]
    owners: tuple[bytes, ...]
    config_id: ConfigId = NO_CONFIG
    """The configuration in force: by it buckets are counted."""
    voter_set: VoterSet = NO_VOTER_SET
    lacking: frozenset[NodeId] = frozenset()
    """Members that do not have that configuration: they own nothing and keep their connections."""
    lease_ns: int = 0
    """How long a lease lasts: holders and voters must count alike, whatever farm.toml each of them has."""
    unavailable: tuple[frozenset[NodeId], ...] = ()
    departures: Departures = NO_DEPARTURES

    @property
    def epoch(self) -> int:
        """The ballot's counter: what people see as the view's number."""
        return self.ballot.counter

    @property
    def drained_by_command(self) -> frozenset[NodeId]:
        """The nodes that a person has drained. They stay drained until a person ends that."""
        return self.drained - self.departures.drained

    def weight(self, group: int, node: NodeId) -> int:
        """Return the weight that counts now for `node` in the group with the index `group`.

        It is 0 while the node is no member, is unavailable, lacks the configuration, or is drained and not needed.
        """
        table = self.weights[group]
        unavailable = self.unavailable[group] if self.unavailable else frozenset()
        away = node not in self.members or node in _idle(self.members, self.drained, table, unavailable | self.lacking)
        return 0 if away else table[node]

    def share(self, group: int, node: NodeId, bitmap_of: BitmapOf = bitmap_of) -> int:
        """Return the bitmap of the buckets that `node` owns in the group with the index `group`.

        `bitmap_of` lets the caller supply a faster conversion of the owner map.
        """
        return bitmap_of(self.owners[group], node)

    def shares(self, node: NodeId, bitmap_of: BitmapOf = bitmap_of) -> tuple[int, ...]:
        """Return the bitmap of the buckets that `node` owns, for every group in order.

        `bitmap_of` lets the caller supply a faster conversion of the owner map.
        """
        return tuple(bitmap_of(owners, node) for owners in self.owners)

    def owner(self, group: int, bucket: int) -> NodeId | None:
        """Return the node that owns `bucket` in `group`, or None if nobody does."""
        owner = self.owners[group][bucket]
        return None if owner == NOBODY else NodeId(owner)


def weights_table(weights: Mapping[NodeId, int]) -> bytes:
    """Convert `weights` into an entry of `View.weights`, one byte per node. Nodes that it does not name get 0."""
    return bytes(weights.get(NodeId(node), 0) for node in range(MAX_NODES))


def _idle(
    members: frozenset[NodeId], drained: frozenset[NodeId], table: bytes, unavailable: frozenset[NodeId]
) -> frozenset[NodeId]:
    """Return the nodes that should own no buckets of a group: the `unavailable` ones, and usually the `drained` ones.

    `table` has the group's weights, one byte per node. Drained nodes still serve if all other nodes with a weight are
    unavailable or not among the `members`. If only one node has a weight, a drain takes no clients away: the
    application itself must move to another node.
    """
    owners = {NodeId(node) for node, weight in enumerate(table) if weight}
    others = owners - drained
    is_last = len(owners) == 1 or (others and others & members <= unavailable)
    return unavailable if is_last else unavailable | drained


def successor(
    previous: View,
    ballot: Ballot,
    members: frozenset[NodeId],
    *,
    drained: frozenset[NodeId] | None = None,
    unavailable: tuple[frozenset[NodeId], ...] = (),
    lacking: frozenset[NodeId] = frozenset(),
) -> View:
    """Return the view under `ballot` that follows `previous` with these `members`, with the fewest buckets moved.

    The weights stay. `drained` replaces the drained nodes, unless it is None. No buckets go to the nodes that are
    `unavailable` (one set per group), or `lacking` the configuration in force.
    """
    drained = previous.drained if drained is None else drained
    nobody: frozenset[NodeId] = frozenset()
    per_group = zip(previous.weights, unavailable or (nobody,) * len(previous.weights), strict=True)
    idle = tuple(_idle(members, drained, table, nodes | lacking) for table, nodes in per_group)
    owners = tuple(
        assign(old, {node: 0 if node in idle_nodes else table[node] for node in members})
        for old, table, idle_nodes in zip(previous.owners, previous.weights, idle, strict=True)
    )
    changed = replace(previous, ballot=ballot, members=members, drained=drained, owners=owners)
    return replace(changed, lacking=lacking, unavailable=unavailable)
