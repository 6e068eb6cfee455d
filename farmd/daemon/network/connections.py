# SPDX-License-Identifier: Apache-2.0
"""This node's connections: counts them, frees held buckets that have none left, and ends those that it lost."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from operator import and_
from typing import Any

from farmd.base.clock import boot_ns
from farmd.base.errors import FarmError
from farmd.base.phrases import counted
from farmd.base.waiting import to_next
from farmd.cluster.engine.calls import ForgetHeld, SetConnections
from farmd.cluster.engine.nat import NatWatch
from farmd.cluster.engine.report import EngineReport
from farmd.config.farm.values import Delivery, FarmConfig
from farmd.daemon.runtime.controller import Controller, EmitEvent, StepResult
from farmd.daemon.runtime.engine import EngineSupervisor
from farmd.filter.hash import bucket_of
from farmd.filter.sessions import sessions_since
from farmd.host.net import conntrack, interfaces, link_state, sockets
from farmd.host.net.sockets import Connection
from farmd.model.bitmaps import Bitmaps
from farmd.model.events import EventType
from farmd.model.nodes import CONNECTIONS_CUT
from farmd.model.rules import ALL_PORTS, NO_RULE, Address, Affinity, ClientConnection, Protocol, Rule, RuleBook
from farmd.model.view import Ballot

Hash = Callable[[bytes, Affinity, Address, int], int]
"""The type of `bucket_of`, which hashes a client into a bucket. It exists in `farmd.model` and in C."""
_CERTAIN_NS = 1_000_000_000
"""Sockets listed within this time after the loss are taken for old: a node seldom gets new clients sooner."""
_HOLDING_EVERY_S = 0.25
"""Seconds between counts while buckets are held: a drain should end as soon as its last connection does."""
_RECOUNTS = 2
"""A bucket is given up only if so many further counts find it empty, too. One count may skip a living socket."""
_SESSION_NS = 30_000_000_000
"""A UDP session that is silent for longer is over: QUIC's time-out is about this, and WireGuard's keep-alive 25 s."""


@dataclass(frozen=True, slots=True)
class Census:
    """A count of this node's connections at one moment: TCP sockets, UDP sessions, and what NAT passes on."""

    established: int
    """The connections and UDP sessions whose packets this node accepts. Sockets in TIME-WAIT do not count."""
    held: int
    """The established connections whose bucket has moved to another node. A drain waits for them."""
    forgettable: tuple[int, ...]
    """By group: held buckets without any connection left, as a bitmap."""
    is_complete: bool = True
    """False: there may be UDP sessions that have not been heard since their buckets moved."""
    held_sockets: Sequence[Connection] = field(default=(), compare=False)
    """The TCP sockets among `held`."""
    cut_sockets: Sequence[Connection] = field(default=(), compare=False)
    """Sockets whose packets this node no longer accepts: it was lost for a while, or the drain deadline has passed."""


def take_census(
    sockets: Iterable[Connection],
    rules: Sequence[Rule],
    bitmaps: Sequence[Bitmaps],
    key: bytes,
    bucket_of: Hash,
    sessions: Iterable[tuple[int, int]] = (),
    *,
    heard_all: bool = True,
) -> Census:
    """Place every socket in its bucket and compare that with the bitmaps.

    `sockets` are TCP only. `sessions` has the group and the bucket of each recent UDP session, and of each connection
    that NAT passes on. `heard_all` says that the buckets moved so long ago that no UDP session is missing there.
    Without `heard_all`, no bucket is forgettable in a group whose rules allow UDP sessions.

    A socket in TIME-WAIT keeps no bucket: its client can only repeat its FIN, and a reset then does no harm. Holding
    the bucket would do harm. It would stay `fresh` at its owner, which then leaves unknown segments unanswered. Clients
    of a dead node would wait instead of getting a reset.
    """
    book = RuleBook(rules)
    needed = [0] * len(bitmaps)
    claims = [bitmap.claims for bitmap in bitmaps]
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
        if bitmaps[rule.group].held & bit:
            held_sockets.append(socket)
    held = len(held_sockets)
    for group, bucket in sessions:
        if group < len(bitmaps) and claims[group] >> bucket & 1:
            needed[group] |= 1 << bucket
            established += 1
            held += bitmaps[group].held >> bucket & 1
    silent = set() if heard_all else {rule.group for rule in rules if rule.has_sessions and bitmaps[rule.group].held}
    forgettable = tuple(0 if group in silent else bitmap.held & ~needed[group] for group, bitmap in enumerate(bitmaps))
    return Census(established, held, forgettable, not silent, held_sockets, cut_sockets)


def choose_sessions(
    noted: Iterable[tuple[int, int]],
    tracked: Iterable[tuple[int, int]],
    rules: Sequence[Rule],
    bitmaps: Sequence[Bitmaps],
) -> list[tuple[int, int]]:
    """Choose for each bucket which list a census counts: what the filter has `noted`, or the kernel has `tracked`.

    The filter notes the SYN of each connection that NAT passes on, but not its end. So `tracked` counts, except in two
    cases. For a held bucket `noted` counts, so that the node does not give the bucket up too early. For a group with
    UDP sessions `noted` counts, because the kernel's list has no UDP sessions.
    """
    with_udp = {rule.group for rule in rules if rule.has_sessions}

    def needs_notes(group: int, bucket: int) -> bool:
        return group in with_udp or (group < len(bitmaps) and bool(bitmaps[group].held >> bucket & 1))

    return [one for one in noted if needs_notes(*one)] + [one for one in tracked if not needs_notes(*one)]


def count_behind_balancer(sockets: Iterable[Connection], rules: Sequence[Rule], bitmaps: Sequence[Bitmaps]) -> Census:
    """The census where an outside balancer places connections. Buckets mean nothing there, so all are forgettable.

    A connection counts by its port alone, because the balancer may have rewritten the VIP to an address of the node.
    But a rule for all ports counts only its VIP's: the node's own connections have some port, too.
    """
    tcp = [rule for rule in rules if rule.protocol is Protocol.TCP]
    ports = {port for rule in tcp if rule.ports != ALL_PORTS for port in rule.ports}
    vips = {rule.vip for rule in tcp if rule.ports == ALL_PORTS}
    established = sum((socket.vport in ports or socket.vip in vips) and not socket.lingering for socket in sockets)
    return Census(established, 0, tuple(bitmap.held for bitmap in bitmaps))


class OldConnections:
    """Ends the connections that this node no longer serves: after a lost lease, a leave, or the drain deadline.

    Otherwise the sockets would stay: 1. A reset client connects to another node, from the same port. 2. This node gets
    the client's bucket back, or takes it over when the other node dies. 3. The old socket answers the client's
    segments, so the client waits forever or is reset.
    """

    def __init__(self, config: FarmConfig) -> None:
        self._config = config
        self._lost: tuple[int, int] | None = None
        """The view in which the lease was lost, and the time. None: no loss is left to deal with."""
        self._had: tuple[list[sockets.Connection], list[ClientConnection]] | None = None
        self._held_in: Ballot | None = None
        self._held: set[bytes] = set()
        """The cookies of the sockets that were in held buckets in the view `_held_in`."""

    def begin(self, epoch: int) -> None:
        """This node has lost its lease, in view `epoch`."""
        if self._config.delivery is not Delivery.EXTERNAL:
            self._lost, self._had = (epoch, boot_ns()), None

    def regained(self, epoch: int) -> None:
        """This node has its lease back, in view `epoch`. The next `poll` may come several views later."""
        if (lost := self._lost) is not None and epoch <= lost[0] + 1:
            self._lost = None

    def poll(self, report: EngineReport) -> None:
        """End the old connections once `report` shows that this node was left out of a view. Raises KernelError."""
        if (lost := self._lost) is None or report.view is None:
            return
        epoch, lost_ns = lost
        is_member = self._config.me.id in report.view.members
        serves = is_member and report.started and report.has_lease
        if self._had is None:
            self._had = self._listed()
            if boot_ns() - lost_ns > _CERTAIN_NS or serves:
                self._lost = None
                return
        if not is_member or report.view.epoch > epoch + 1:  # A skipped view may have left this node out.
            self._lost = None
            self._end(*self._had)
        elif serves:
            self._lost = None

    def end_overdue(self, report: EngineReport, census: Census) -> int:
        """End the connections that the drain deadline has cut, so that no idle client hangs. Returns how many.

        An earlier census of this view found them held, and now they are not accepted any more. Raises KernelError.
        """
        ballot = report.view.ballot if report.view and report.started and report.has_lease else None
        if ballot is None or ballot != self._held_in:
            self._held_in, self._held = ballot, set()
        ended = 0
        if cut := [one for one in census.cut_sockets if one.cookie in self._held]:
            ended = self._end(cut, [])
            self._held.difference_update(one.cookie for one in cut)
        self._held.update(one.cookie for one in census.held_sockets)
        return ended

    def end_all(self) -> None:
        """This node has left the farm. A client that only waits would not notice that. Raises KernelError."""
        if self._config.filters:
            self._end(*self._listed())

    def _listed(self) -> tuple[list[sockets.Connection], list[ClientConnection]]:
        return sockets.connections(self._config.vips), list(conntrack.passed_on(self._config.vips))

    def _end(self, found: list[sockets.Connection], passed_on: list[ClientConnection]) -> int:
        """End these connections, except those of fenced modules: this node may have the only replica of their data.

        Returns the number of sockets.
        """
        config = self._config
        book = RuleBook([rule for rule in config.placing_rules() if rule.group not in config.fenced])
        # Spare programs and containers on this server: they bypass the filter, so no other node took them over.
        is_outside = link_state.is_behind(interfaces.for_clients(config))
        ours = [one for one in found if book.find(one.vip, Protocol.TCP, one.vport) and is_outside(one.client)]
        sockets.end(ours)
        for tracked in passed_on:
            if book.find(tracked.vip, Protocol.TCP, tracked.vip_port) and is_outside(tracked.client):
                conntrack.forget(tracked)
        return len(ours)


class SocketCensus(Controller):
    """Tells the engine how many connections live here, and which held buckets nobody needs any more."""

    name = "census"
    every_s: float = 5.0
    """For each count, the kernel walks its whole table of TCP sockets, which takes milliseconds."""
    wakes_on = (EventType.VIEW_STARTED, EventType.LEASE_LOST)
    tolerates = (FarmError, OSError, RuntimeError)  # Out of descriptors or threads.

    def __init__(self, config: FarmConfig, hash_key: bytes, engine: EngineSupervisor, emit: EmitEvent) -> None:
        super().__init__(emit)
        self._config = config
        self._rules = config.placing_rules()
        self._hash_key = hash_key
        self._engine = engine
        self._nat = NatWatch(config, hash_key)
        self._old = OldConnections(config)
        self._has_moved = False
        self._nat_polls: list[Ballot] = []
        """The view, once for each step that is left to look only at NAT."""
        self._counting = asyncio.Lock()

    def on_event(self, kind: str, data: Mapping[str, Any]) -> None:
        """Without the lease, other nodes may take this node's clients and reset their connections."""
        if kind == EventType.LEASE_LOST:
            self._old.begin(int(data["epoch"]))
        elif kind == EventType.LEASE_REGAINED:
            self._old.regained(int(data["epoch"]))
        self._has_moved |= kind in self.wakes_on
        super().on_event(kind, data)

    async def step(self) -> StepResult:
        """Count. While buckets are fresh, look between counts for a first client that NAT passes on: it waits."""
        if self._nat_polls and not self._has_moved:
            with suppress(*self.tolerates):
                async with self._counting:
                    await asyncio.to_thread(self._nat.poll, self._nat_polls.pop(), boot_ns())
            return StepResult(again_s=to_next(_HOLDING_EVERY_S) if self._nat_polls else 0)
        self._has_moved, self._nat_polls, is_holding = False, [], False
        report = await self._engine.report()
        with suppress(*self.tolerates):
            is_holding = await self._count(report)
        may_wait = _is_fresh(report) and self._config.delivery is not Delivery.EXTERNAL
        if may_wait and not is_holding and report.view is not None and self._engine.goes_by_our_config(report):
            self._nat_polls = [report.view.ballot] * round(self.every_s / _HOLDING_EVERY_S)
        return StepResult(again_s=to_next(_HOLDING_EVERY_S) if is_holding or self._nat_polls else None)

    async def take(self, report: EngineReport) -> Census:
        """Count now. `report` must be under our configuration. Raises FarmError, OSError, RuntimeError."""
        async with self._counting:
            return await asyncio.to_thread(self._take, report)

    async def update_filter(self, config: FarmConfig, hash_key: bytes) -> None:
        """`config` has come into force, and buckets may move: tell the filter which connections NAT passes on here.

        Otherwise they would stall until the next farmd has started and counted.
        """
        with suppress(FarmError, OSError, RuntimeError):
            async with self._counting:
                watch = self._nat.under(config, hash_key)
                await asyncio.to_thread(watch.poll, None, boot_ns())
                if watch.finds:  # The filter now notes new connections itself, but some began during the first poll.
                    await asyncio.to_thread(watch.under(config, hash_key).poll, None, boot_ns())

    async def _count(self, report: EngineReport) -> bool:
        await asyncio.to_thread(self._old.poll, report)
        if not self._engine.goes_by_our_config(report):
            return False
        census = await self.take(report)
        await self._end_overdue(report, census)  # First: `farmctl drain` looks for the event when the count is 0.
        # With the ballot, the engine can ignore a count if buckets have moved meanwhile.
        ballot = str(report.view and report.view.ballot)
        if census.established or census.is_complete:  # Report zero connections only when that is certain.
            await self._engine.call(SetConnections(census.established, census.held, ballot))
        empty = census.forgettable
        for _ in range(_RECOUNTS):
            if any(empty):
                empty = tuple(map(and_, empty, (await self.take(report)).forgettable))
        if any(empty):  # No SYN passes in a held bucket, so an empty one stays empty.
            await self._engine.call(ForgetHeld(list(empty), ballot))
        is_new = report.at_ns - report.view_since_ns < _SESSION_NS
        # While buckets are fresh, look often: new clients may wait until `NatWatch` has told the filter of them.
        return any(bitmap.held for bitmap in report.bitmaps) or (_is_fresh(report) and (is_new or self._nat.finds))

    async def _end_overdue(self, report: EngineReport, census: Census) -> None:
        with suppress(FarmError, OSError):  # The next census tries again.
            if count := await asyncio.to_thread(self._old.end_overdue, report, census):
                name, deadline_s = self._config.me.name, self._config.drain_deadline_s
                why = f"their clients had moved to other nodes, and drain_deadline_s = {deadline_s:g} is over"
                self._emit(CONNECTIONS_CUT, f"{name} has cut {counted(count, 'connection')}: {why}", {"count": count})

    def _take(self, report: EngineReport) -> Census:
        config = self._config
        if config.delivery is Delivery.EXTERNAL:
            places = (*config.vips, *config.me.addresses)
            return count_behind_balancer(sockets.connections(places), config.rules, report.bitmaps)
        found = sockets.connections(config.vips)
        if report.view is not None and any(bitmap.held | bitmap.fresh for bitmap in report.bitmaps):
            self._nat.poll(report.view.ballot, report.at_ns)
            noted = sessions_since(config.pin_dir, report.at_ns - _SESSION_NS)
            heard = choose_sessions(noted, self._nat.found, self._rules, report.bitmaps)
        else:
            heard = self._nat.count()
        heard_all = report.at_ns - report.view_since_ns > _SESSION_NS
        return take_census(found, self._rules, report.bitmaps, self._hash_key, bucket_of, heard, heard_all=heard_all)


def _is_fresh(report: EngineReport) -> bool:
    return any(bitmap.fresh for bitmap in report.bitmaps)
