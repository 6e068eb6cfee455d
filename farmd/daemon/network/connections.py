# SPDX-License-Identifier: Apache-2.0
"""Counts the connections that a drain waits for, and finds the held buckets that have no connection left."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field

from farmd.host.net.sockets import Connection
from farmd.model.planes import Planes
from farmd.model.rules import NO_RULE, Address, Affinity, Protocol, Rule, RuleBook

Hash = Callable[[bytes, Affinity, Address, int], int]
"""The type of `bucket_of`, which hashes a client into a bucket. It exists in `farmd.model` and in C."""


@dataclass(frozen=True, slots=True)
class Census:
    """A count of this node's connections at one moment: TCP sockets, UDP sessions, and what NAT passes on."""

    established: int
    """The connections and UDP sessions whose packets this node accepts. Sockets in TIME-WAIT do not count."""
    held: int
    """The established connections whose bucket has moved to another node. A drain waits for them."""
    forgettable: tuple[int, ...]
    """By group: held buckets without any connection left, as a plane."""
    is_complete: bool = True
    """False: there may be UDP sessions that have not been heard since their buckets moved."""
    held_sockets: Sequence[Connection] = field(default=(), compare=False)
    """The TCP sockets among `held`."""
    cut_sockets: Sequence[Connection] = field(default=(), compare=False)
    """Sockets whose packets this node no longer accepts: it was lost for a while, or the drain deadline has passed."""


def take_census(
    sockets: Iterable[Connection],
    rules: Sequence[Rule],
    planes: Sequence[Planes],
    key: bytes,
    bucket_of: Hash,
    sessions: Iterable[tuple[int, int]] = (),
    *,
    heard_all: bool = True,
) -> Census:
    """Place every socket in its bucket and compare that with the planes.

    `sockets` are TCP only. `sessions` has the group and the bucket of each recent UDP session, and of each connection
    that NAT passes on. `heard_all` says that the buckets moved so long ago that no UDP session is missing there.
    Without `heard_all`, no bucket is forgettable in a group whose rules allow UDP sessions.

    A socket in TIME-WAIT keeps no bucket: its client can only repeat its FIN, and a reset then does no harm. Holding
    the bucket would do harm. It would stay `fresh` at its owner, which then leaves unknown segments unanswered. Clients
    of a dead node would wait instead of getting a reset.
    """
    book = RuleBook(rules)
    needed = [0] * len(planes)
    claims = [plane.claims for plane in planes]
    established, held_sockets, cut_sockets = 0, [], []
    for socket in sockets:
        rule = None if socket.lingering else book.find(socket.vip, Protocol.TCP, socket.vport)
        if rule is None:
            continue
        if rule.index == NO_RULE and socket.client == socket.vip:
            continue  # A program on this server calls the VIP. Its packets do not pass the filter.
        bit = 1 << bucket_of(key, rule.affinity, socket.client, socket.cport)
        if not claims[rule.group] & bit:
            cut_sockets.append(socket)
            continue
        needed[rule.group] |= bit
        established += 1
        if planes[rule.group].held & bit:
            held_sockets.append(socket)
    held = len(held_sockets)
    for group, bucket in sessions:
        if group < len(planes) and claims[group] >> bucket & 1:
            needed[group] |= 1 << bucket
            established += 1
            held += planes[group].held >> bucket & 1
    silent = set() if heard_all else {rule.group for rule in rules if rule.has_sessions and planes[rule.group].held}
    forgettable = tuple(0 if group in silent else plane.held & ~needed[group] for group, plane in enumerate(planes))
    return Census(established, held, forgettable, not silent, held_sockets, cut_sockets)


def choose_sessions(
    noted: Iterable[tuple[int, int]],
    tracked: Iterable[tuple[int, int]],
    rules: Sequence[Rule],
    planes: Sequence[Planes],
) -> list[tuple[int, int]]:
    """Choose for each bucket which list a census counts: what the filter has `noted`, or the kernel has `tracked`.

    The filter notes the SYN of each connection that NAT passes on, but not its end. So `tracked` counts, except in two
    cases. For a held bucket `noted` counts, so that the node does not give the bucket up too early. For a group with
    UDP sessions `noted` counts, because the kernel's list has no UDP sessions.
    """
    with_udp = {rule.group for rule in rules if rule.has_sessions}

    def needs_notes(group: int, bucket: int) -> bool:
        return group in with_udp or (group < len(planes) and bool(planes[group].held >> bucket & 1))

    return [one for one in noted if needs_notes(*one)] + [one for one in tracked if not needs_notes(*one)]


def count_behind_balancer(sockets: Iterable[Connection], rules: Sequence[Rule], planes: Sequence[Planes]) -> Census:
    """The census where an outside balancer places connections. Buckets mean nothing there, so all are forgettable.

    A connection counts by its port alone, because the balancer may have rewritten the VIP to an address of the node.
    """
    ports = {port for rule in rules if rule.protocol is Protocol.TCP for port in rule.ports}
    established = sum(socket.vport in ports and not socket.lingering for socket in sockets)
    return Census(established, 0, tuple(plane.held for plane in planes))
