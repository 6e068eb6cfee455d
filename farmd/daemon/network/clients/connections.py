# SPDX-License-Identifier: Apache-2.0
"""This node's connections: counts them, frees held buckets that have none left, and ends those that it lost."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from operator import and_
from time import thread_time
from typing import Any

from farmd.base.clock import boot_ns
from farmd.base.errors import FarmError
from farmd.base.phrases import counted
from farmd.base.waiting import to_next
from farmd.cluster.engine.calls import ForgetHeld, SetConnections
from farmd.cluster.engine.nat import NatWatch
from farmd.cluster.engine.report import EngineReport
from farmd.cluster.engine.socket_counter import PortCounter, SocketCount, SocketCounter
from farmd.cluster.filter.hash import bucket_of
from farmd.cluster.filter.sessions import PROBE_PORTS, sessions_since
from farmd.config.farm.values import Delivery, FarmConfig
from farmd.daemon.runtime.controller import Controller, EmitEvent, StepResult
from farmd.daemon.runtime.engine import EngineSupervisor
from farmd.host.net import conntrack, interfaces, link_state, sockets
from farmd.host.net.sockets import Connection, SocketState
from farmd.model.cluster.bitmaps import Bitmaps
from farmd.model.cluster.nodes import CONNECTIONS_CUT
from farmd.model.cluster.view import Ballot
from farmd.model.network.rules import ALL_PORTS, ClientConnection, Protocol, Rule, RuleBook
from farmd.model.runtime.events import EventType

_CERTAIN_NS = 1_000_000_000
"""Sockets listed within this time after the loss are taken for old: a node seldom gets new clients sooner."""
_QUICK_S = 0.25
"""Seconds between counts in a drain, which should end as soon as its last connection does, and between looks at NAT."""
_AFTER_MOVE_S = 1.0
"""Seconds between counts just after another move, when most held buckets become empty."""
_REST = 100
"""The pause after a count is at least so many times its processor time, however often buckets move."""
_DRAIN_REST = 20
_ADOPTION_S = 1.0
"""The engine counts a drain's time from the adoption of its view, which may be this long before the view's start."""
_RECOUNTS = 2
"""A bucket is given up only if so many further counts find it empty, too. One count may skip a living socket."""
_SESSION_NS = 30_000_000_000
"""A UDP session that is silent for longer is over: QUIC's time-out is about this, and WireGuard's keep-alive 25 s."""


@dataclass(frozen=True, slots=True)
class Census:
    """A count of this node's connections at one moment: TCP sockets, UDP sessions, and what NAT passes on."""

    established: int
    """The connections and UDP sessions whose packets this node accepts. `SocketCounter` says which sockets count."""
    held: int
    """The established connections whose bucket has moved to another node. A drain waits for them."""
    forgettable: tuple[int, ...]
    """By group: held buckets without any connection left, as a bitmap."""
    is_complete: bool = True
    """False: there may be UDP sessions that have not been heard since their buckets moved."""
    unclaimed: int = 0
    """Sockets whose packets this node no longer accepts: it was lost for a while, or the drain deadline has passed."""


def take_census(
    socket_count: SocketCount,
    rules: Sequence[Rule],
    bitmaps: Sequence[Bitmaps],
    sessions: Iterable[tuple[int, int]] = (),
    *,
    heard_all: bool = True,
) -> Census:
    """Return the count of this node's connections, and the buckets that have moved away and have none left.

    `sessions` has the group and the bucket of each recent UDP session, and of each connection that NAT passes on. They
    are added to the TCP sockets in `socket_count`. `heard_all` says that the buckets moved so long ago that no UDP
    session is missing there. Without `heard_all`, no bucket is forgettable in a group whose rules allow UDP sessions.
    """
    needed = list(socket_count.used)
    claims = [bitmap.claims for bitmap in bitmaps]
    established = socket_count.own + socket_count.held
    held = socket_count.held
    for (group, bucket), count in Counter(sessions).items():
        if group < len(bitmaps) and claims[group] >> bucket & 1:
            needed[group] |= 1 << bucket
            established += count
            held += count * (bitmaps[group].held >> bucket & 1)
    silent = set() if heard_all else {rule.group for rule in rules if rule.has_sessions and bitmaps[rule.group].held}
    forgettable = tuple(0 if group in silent else bitmap.held & ~needed[group] for group, bitmap in enumerate(bitmaps))
    return Census(established, held, forgettable, not silent, socket_count.unclaimed)


def choose_sessions(
    noted: Iterable[tuple[int, int]],
    tracked: Iterable[tuple[int, int]],
    rules: Sequence[Rule],
    bitmaps: Sequence[Bitmaps],
) -> list[tuple[int, int]]:
    """Return the connections without a socket that a census counts, each as (group, bucket).

    `noted` are those that the filter has seen, and `tracked` those in the kernel's connection tracking.

    The filter notes the SYN of each connection that NAT passes on, but not its end. So `tracked` counts, except in two
    cases. For a held bucket `noted` counts, so that the node does not give the bucket up too early. For a group with
    UDP sessions `noted` counts, because the kernel's list has no UDP sessions.
    """
    with_udp = {rule.group for rule in rules if rule.has_sessions}

    def needs_notes(group: int, bucket: int) -> bool:
        """Return whether the filter's sessions count for `bucket` of `group`: it has moved away, or
        has UDP sessions.
        """
        return group in with_udp or (group < len(bitmaps) and bool(bitmaps[group].held >> bucket & 1))

    return [session for session in noted if needs_notes(*session)] + [
        session for session in tracked if not needs_notes(*session)
    ]


def counter_behind_balancer(config: FarmConfig) -> PortCounter:
    """Return the connection counter for a node behind an external load balancer, where buckets mean nothing.

    A connection counts by its port alone, because the balancer may have rewritten the VIP to an address of the node.
    But a rule for all ports counts only its VIP's: the node's own connections have some port, too.
    """
    tcp = [rule for rule in config.rules if rule.protocol is Protocol.TCP]
    ports = {rule.ports for rule in tcp} - {ALL_PORTS}
    whole = {rule.vip: {ALL_PORTS} for rule in tcp if rule.ports == ALL_PORTS}
    return PortCounter(dict.fromkeys((*config.vips, *config.me.addresses), ports) | whole)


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

    def on_lease_lost(self, epoch: int) -> None:
        """Record that this node has lost its lease in the view `epoch`, so that `poll` may reset its connections.

        Does nothing behind an external load balancer.
        """
        if self._config.delivery is not Delivery.EXTERNAL:
            self._lost, self._had = (epoch, boot_ns()), None

    def on_lease_regained(self, epoch: int) -> None:
        """Forget the loss of the lease, if it is back in the same view or the next one. `epoch` is the present view.

        This cannot wait for the next `poll`, which may come several views later.
        """
        if (lost := self._lost) is not None and epoch <= lost[0] + 1:
            self._lost = None

    def poll(self, report: EngineReport) -> None:
        """After a lost lease, reset the connections of that time if `report` shows that a view left this node out.

        The first call after the loss lists the connections. If that call comes too late to tell old connections from
        new ones, or the node serves again without having been left out, nothing is reset. Raises KernelError.
        """
        if (lost := self._lost) is None or report.view is None:
            return
        epoch, lost_ns = lost
        is_member = self._config.me.id in report.view.members
        serves = is_member and report.started and report.has_lease
        if self._had is None:
            self._had = self._list_connections()
            if boot_ns() - lost_ns > _CERTAIN_NS or serves:
                self._lost = None
                return
        if not is_member or report.view.epoch > epoch + 1:  # A skipped view may have left this node out.
            self._lost = None
            self._reset(*self._had)
        elif serves:
            self._lost = None

    def is_drain_over(self, report: EngineReport) -> bool:
        """Return whether `report` shows this node drained, with its lease, and holding no bucket
        for old connections.
        """
        is_drained = report.view is not None and self._config.me.id in report.view.drained
        return is_drained and report.started and report.has_lease and not _holds_buckets(report)

    def end_overdue(self, connections: list[Connection], report: EngineReport, hash_key: bytes) -> int:
        """Reset those of `connections` that a drain has left over, so that no idle client hangs. Return how many.

        `report` must be newer than `connections`, or the new clients after an undrain would be reset. Raises
        KernelError.
        """
        if report.view is None or not self.is_drain_over(report):
            return 0
        book = RuleBook(self._config.placing_rules())
        shares = report.view.shares(self._config.me.id)  # A drained node serves what no other can.

        def is_cut(connection: Connection) -> bool:
            """Return whether `connection` is a client's, open, and in a bucket that this node no longer serves."""
            rule = book.find(connection.vip, Protocol.TCP, connection.vport)
            is_probe = connection.state is SocketState.SYN_RECEIVED and connection.cport in PROBE_PORTS
            if rule is None or connection.lingering or is_probe:
                return False
            return not shares[rule.group] >> bucket_of(hash_key, rule.affinity, connection.client, connection.cport) & 1

        return self._reset(list(filter(is_cut, connections)), [])

    def stranded_groups(self, report: EngineReport) -> set[int]:
        """Return the groups whose floating VIP has moved to another node while this node still holds their buckets.

        The packets of those connections now go to the new owner, which would drop them for seconds before it resets.
        Empty unless delivery is `flood` or `multicast`: in `directed` the new owner sends them on.
        """
        config = self._config
        view = report.view
        if view is None or not report.started or config.delivery not in (Delivery.FLOOD, Delivery.MULTICAST):
            return set()
        floating = {module.name for module in config.modules if module.floating}
        left = (
            group_config.index
            for group_config, bits in zip(config.groups, report.bitmaps, strict=False)
            if group_config.name in floating and bits.held and not bits.own
        )
        return {group for group in left if any(view.weights[group][node] for node in view.members - {config.me.id})}

    def end_groups(self, groups: Collection[int]) -> None:
        """Reset the connections at the floating VIPs of `groups`, so that idle clients notice. Raises KernelError."""
        self._reset(sockets.connections(tuple({rule.vip for rule in self._config.rules if rule.group in groups})), [])

    def end_all(self) -> None:
        """Reset all client connections after this node has left the cluster, unless it has no filter.

        Raises KernelError.

        A client that only waits would not notice otherwise.
        """
        if self._config.filters:
            self._reset(*self._list_connections())

    def _list_connections(self) -> tuple[list[sockets.Connection], list[ClientConnection]]:
        """Return the connections at the VIPs: those with a socket here, and those that NAT passes on."""
        return sockets.connections(self._config.vips), list(conntrack.passed_on(self._config.vips))

    def _reset(self, connections: list[sockets.Connection], passed_on: list[ClientConnection]) -> int:
        """Reset outside clients' sockets in `connections` and NAT entries in `passed_on`. Return how many sockets.

        Those of fenced modules are spared, because this node may have the only replica of their data.
        """
        config = self._config
        book = RuleBook([rule for rule in config.placing_rules() if rule.group not in config.fenced])
        # Spare programs and containers on this server: they bypass the filter, so no other node took them over.
        is_outside = link_state.is_behind(interfaces.for_clients(config))
        ours = [
            connection
            for connection in connections
            if book.find(connection.vip, Protocol.TCP, connection.vport) and is_outside(connection.client)
        ]
        sockets.end(ours)
        for tracked in passed_on:
            if book.find(tracked.vip, Protocol.TCP, tracked.vip_port) and is_outside(tracked.client):
                conntrack.forget(tracked)
        return len(ours)


class SocketCensus(Controller):
    """Tells the engine how many connections live here, and which held buckets nobody needs any more."""

    name = "census"
    every_s: float = 5.0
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
        self._sockets = SocketCounter(self._rules, hash_key)
        self._behind_balancer = counter_behind_balancer(config) if config.delivery is Delivery.EXTERNAL else None
        self._report: EngineReport | None = None
        self._report_due_s = 0.0
        self._has_moved = False
        self._released_ns = 0
        """When this node last gave buckets away."""
        self._drained_ns: int | None = None
        """When this node's present drain began, or the view in which this farmd first saw it."""
        self._was_undrained = False
        """Whether this farmd has seen the node before its present drain. Else that may be older than `_drained_ns`."""
        self._counted_s = 0.0
        self._cost_s = 0.0
        """The processor time of the last count, with its recounts."""
        self._has_connections = False
        self._swept_in: Ballot | None = None
        """The view in which a drain has left nothing to end."""
        self._counting = asyncio.Lock()
        self.count_streams: Callable[[], int] = lambda: 0
        """Returns the number of connections for which a drain does not wait. It may block."""
        self.count_proxied: Callable[[EngineReport], Awaitable[int]] | None = None
        """Returns the number of the proxies' requests for which a drain waits, beside the connections."""

    def on_event(self, kind: str, data: Mapping[str, Any]) -> None:
        """Track the loss and return of the lease, and new views.

        Without the lease, other nodes may take this node's clients and reset their connections.
        """
        if kind == EventType.LEASE_LOST:
            self._old.on_lease_lost(int(data["epoch"]))
        elif kind == EventType.LEASE_REGAINED:
            self._old.on_lease_regained(int(data["epoch"]))
        self._has_moved |= kind in self.wakes_on
        super().on_event(kind, data)

    async def step(self) -> StepResult:
        """Count this node's connections if that is due.

        While buckets are in transition, also poll NAT between counts, because its clients wait.
        """
        clock = asyncio.get_running_loop().time
        if self._has_moved or clock() >= self._report_due_s:
            has_moved = self._has_moved
            self._has_moved = False
            self._report_due_s = 0.0
            pause_s = await self._handle_report(await self._engine.report())
            # This node may open its share only a moment after the view's start.
            self._report_due_s = clock() + (_QUICK_S if has_moved else to_next(pause_s))
        if self._report is None or (ballot := self._transition_ballot(self._report)) is None:
            return StepResult(again_s=max(0.0, self._report_due_s - clock()))
        with suppress(*self.tolerates):
            async with self._counting:
                await asyncio.to_thread(self._nat.poll, ballot, boot_ns())
        return StepResult(again_s=max(0.0, min(to_next(_QUICK_S), self._report_due_s - clock())))

    async def _handle_report(self, report: EngineReport) -> float:
        """Reset the connections that `report` shows to be lost, and tell the engine the number of the others.

        The count is skipped if the last one was recent and costly. Returns the seconds until the engine's next report
        is due.
        """
        clock = asyncio.get_running_loop().time
        self._note_release(report)
        if not (is_drained := self._is_drained(report)):
            self._drained_ns = None
            self._was_undrained |= report.view is not None
        elif self._drained_ns is None:
            self._drained_ns = report.view_since_ns
        rest_s = self._counted_s + self._cost_s * (_DRAIN_REST if is_drained else _REST) - clock()
        with suppress(*self.tolerates):
            await asyncio.to_thread(self._old.poll, report)
            await self._end_stranded(report)
            if rest_s <= 0 and self._engine.goes_by_our_config(report):
                self._counted_s = clock()
                self._cost_s = 0.0
                await self._count_and_report(report)
        if is_drained and (_holds_buckets(report) or self._has_connections or rest_s > 0):
            return _QUICK_S
        return (
            _AFTER_MOVE_S
            if rest_s > 0 or (_holds_buckets(report) and not self._has_heard_all(report))
            else self.every_s
        )

    def _note_release(self, report: EngineReport) -> None:
        """Store `report`, and record the time if this node has given buckets away since the last one.

        Views that take nothing from this node must not prolong the wait for UDP sessions.
        """
        before = self._report
        self._report = report
        if before is None or before.view is None or report.view is None:
            self._released_ns = report.view_since_ns if report.started else report.at_ns
            return
        has_grown = any(new.held & ~old.held for new, old in zip(report.bitmaps, before.bitmaps, strict=False))
        if has_grown or report.view.epoch > before.view.epoch + 1:  # A skipped view may have given them back.
            self._released_ns = report.at_ns

    def _is_drained(self, report: EngineReport) -> bool:
        return report.view is not None and self._config.me.id in report.view.drained

    def _has_heard_all(self, report: EngineReport) -> bool:
        """Return whether buckets were given away so long ago that every live UDP session has been seen since."""
        return report.at_ns - self._released_ns > _SESSION_NS

    def _transition_ballot(self, report: EngineReport) -> Ballot | None:
        """Return the ballot of the view in `report` if buckets are still moving to or from this node; else None.

        Also None behind an external load balancer, or if the engine goes by another configuration.
        """
        if report.view is None or self._behind_balancer is not None or not self._engine.goes_by_our_config(report):
            return None
        return report.view.ballot if any(bitmap.held | bitmap.fresh for bitmap in report.bitmaps) else None

    async def take(self, report: EngineReport) -> Census:
        """Count this node's connections now, in a thread. `report` must be from this farmd's configuration.

        Raises FarmError, OSError or RuntimeError.
        """
        async with self._counting:
            return await asyncio.to_thread(self._count_blocking, report)

    async def update_filter(self, config: FarmConfig, hash_key: bytes) -> None:
        """Tell the filter which connections NAT passes on here, by the rules of the new configuration `config`.

        Buckets may move once `config` is in force, and these connections would stall until the next farmd has started
        and counted. Errors are ignored.
        """
        with suppress(FarmError, OSError, RuntimeError):
            async with self._counting:
                watch = self._nat.for_config(config, hash_key)
                await asyncio.to_thread(watch.poll, None, boot_ns())
                if watch.finds:  # The filter now notes new connections itself, but some began during the first poll.
                    await asyncio.to_thread(watch.for_config(config, hash_key).poll, None, boot_ns())

    async def _count_and_report(self, report: EngineReport) -> None:
        """Count the connections, report the number to the engine, and release the held buckets that are empty.

        If a drain holds no bucket any more, the connections that are left are reset first.
        """
        census = await self.take(report)
        proxied = await self.count_proxied(report) if self.count_proxied else 0
        self._has_connections = census.established + proxied > 0
        if census.unclaimed and self._old.is_drain_over(report):
            with suppress(FarmError, OSError):  # The next census tries again.
                await self._end_overdue(report)  # First: `farmctl drain` looks for the event when the count is 0.
        # With the ballot, the engine can ignore a count if buckets have moved meanwhile.
        ballot = str(report.view and report.view.ballot)
        if census.established or census.is_complete:  # Report zero connections only when that is certain.
            # After the census, so that a stream that ends meanwhile hides no other connection.
            streams = await asyncio.to_thread(self.count_streams) if self._is_drained(report) else 0
            await self._engine.call(SetConnections(max(0, census.established - streams) + proxied, census.held, ballot))
        empty = census.forgettable
        for _ in range(_RECOUNTS):
            if any(empty):
                empty = tuple(map(and_, empty, (await self.take(report)).forgettable))
        if any(empty):  # No SYN passes in a held bucket, so an empty one stays empty.
            await self._engine.call(ForgetHeld(list(empty), ballot))

    async def _end_stranded(self, report: EngineReport) -> None:
        """Release the held buckets of floating VIPs that have moved to another node, and reset their connections."""
        if report.view and (groups := self._old.stranded_groups(report)) and self._engine.goes_by_our_config(report):
            held = [bitmap.held if group in groups else 0 for group, bitmap in enumerate(report.bitmaps)]
            await self._engine.call(ForgetHeld(held, str(report.view.ballot)))
            await asyncio.to_thread(self._old.end_groups, groups)

    async def _end_overdue(self, report: EngineReport) -> None:
        """Reset the connections that a drain has left, and emit an event with their number.

        A drain gives its buckets up at its deadline, and those of a database as soon as another node takes it.
        Does nothing if an earlier call has found none in the view of `report`.
        """
        if report.view is None or report.view.ballot == self._swept_in:
            return
        connections = await asyncio.to_thread(sockets.connections, self._config.vips)
        later = await self._engine.report()
        if not self._engine.goes_by_our_config(later):
            return
        if count := await asyncio.to_thread(self._old.end_overdue, connections, later, self._hash_key):
            text = f"{self._config.me.name} has cut {counted(count, 'connection')}: {self._why_cut(later.at_ns)}"
            self._emit(CONNECTIONS_CUT, text, {"count": count})
        elif self._old.is_drain_over(later):
            self._swept_in = report.view.ballot

    def _why_cut(self, now_ns: int) -> str:
        deadline_s = self._config.drain_deadline_s
        if self._drained_ns is not None and (now_ns - self._drained_ns) / 1e9 >= deadline_s - _ADOPTION_S:
            return f"they were left at the end of its drain (drain_deadline_s = {deadline_s:g})"
        if self._was_undrained:
            return "they were left when its drain had moved their service"
        return "they were left at the end of its drain"

    def _count_blocking(self, report: EngineReport) -> Census:
        """Count the sockets, UDP sessions and NAT connections for the buckets in `report`. Blocks."""
        if self._behind_balancer is not None:
            with self._costing():
                return Census(self._behind_balancer.count(), 0, tuple(bitmap.held for bitmap in report.bitmaps))
        if (ballot := self._transition_ballot(report)) is None:
            heard = self._nat.count()
        else:
            self._nat.poll(ballot, report.at_ns)  # It keeps a pace of its own.
            with self._costing():
                noted = sessions_since(self._config.pin_dir, report.at_ns - _SESSION_NS)
                heard = choose_sessions(noted, self._nat.connection_buckets, self._rules, report.bitmaps)
        with self._costing():
            socket_count = self._sockets.count(report.bitmaps)
            return take_census(socket_count, self._rules, report.bitmaps, heard, heard_all=self._has_heard_all(report))

    @contextmanager
    def _costing(self) -> Iterator[None]:
        """Add the processor time of the `with` block to the cost of the present count."""
        began_s = thread_time()
        yield
        self._cost_s += thread_time() - began_s


def _holds_buckets(report: EngineReport) -> bool:
    """Return whether this node still holds any bucket that has moved to another node."""
    return any(bitmap.held for bitmap in report.bitmaps)
