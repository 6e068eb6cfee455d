# SPDX-License-Identifier: Apache-2.0
"""Moves keep-alive connections off this node when it is ejected, sheds clients, is drained or is rolled.

First the web server is reloaded gracefully, so that it closes them itself. `farmd.cluster.balancing.leaving` decides on
resets.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Collection, Iterator, Mapping
from contextlib import closing
from dataclasses import dataclass, field
from math import inf
from time import thread_time

from farmd.base.errors import FarmError
from farmd.base.phrases import counted, listed
from farmd.cluster.balancing.leaving import LeaveReason, Trickle, is_at_rest, may_reset
from farmd.cluster.engine.report import EngineReport
from farmd.cluster.filter.meter import TrafficMeter
from farmd.config.farm.values import FarmConfig
from farmd.config.module.values import MoveConnections
from farmd.daemon.network.clients.balancing import LoadBalancing
from farmd.daemon.network.clients.client_sockets import ClientSocket, ClientSockets
from farmd.daemon.policy.health import shared_groups
from farmd.daemon.runtime.controller import Controller, EmitEvent, StepResult
from farmd.daemon.runtime.engine import EngineSupervisor
from farmd.host import systemd
from farmd.host.net import sockets
from farmd.host.net.sockets import Connection
from farmd.model.cluster.unavailability import Unavailability
from farmd.model.runtime.events import EventType

_GRACEFUL_SERVERS = frozenset({"nginx", "openresty", "apache2", "httpd", "haproxy", "farm-proxy"})
"""At a reload these finish their requests, close idle connections, and send GOAWAY in HTTP/2."""
_GOODBYE_S = 1.0
"""The time that a graceful reload gets before any reset, and before the next reload."""
_STREAM_S = 10.0
"""A connection that is still open and at rest this long after the reload is a stream, which may never end."""
_HURRY_S = 2.0
_HURRIED_STEP_S = 0.02
"""A proxy's connection is idle only for moments, and fails a request between any two of them."""
_STEP_S = 0.25
_REST = 5
_CALM_REST = 50
"""The pause after a listing is at least so many times its processor time."""


@dataclass(slots=True)
class _Departure:
    """The progress of moving the keep-alive connections of one group off this node."""

    told_s: dict[bytes, float] = field(default_factory=dict)
    """By socket cookie, when the web server was reloaded for that connection."""
    goodbye_s: float = -inf
    has_said_goodbye: bool = False
    streams: set[bytes] = field(default_factory=set)
    trickles: dict[bytes, Trickle] = field(default_factory=dict)
    """By socket cookie, the progress of each connection during a rolling operation."""
    has_told_of_streams: bool = False
    failing_since_s: float = inf
    resets: int = 0
    """The number of resets that no event has reported yet."""


class KeptConnections(Controller):
    """Ends keep-alive connections in buckets that this node has lost, so that their clients move to other nodes."""

    name = "kept"
    wakes_on = (EventType.VIEW_STARTED, EventType.ENGINE_STARTED)
    tolerates = (FarmError, OSError, RuntimeError)  # Out of descriptors or threads.

    def __init__(
        self,
        config: FarmConfig,
        hash_key: bytes,
        clients: ClientSockets,
        engine: EngineSupervisor,
        balancing: LoadBalancing,
        emit: EmitEvent,
    ) -> None:
        super().__init__(emit)
        self._clients = clients
        self._config = config
        self._hash_key = hash_key
        self._engine = engine
        self._balancing = balancing
        modules = {module.name: module for module in config.modules}
        self._modules = {group: modules.get(config.groups[group].name) for group in shared_groups(config)}
        self._rolled: Collection[int] = ()
        self._departures: dict[int, _Departure] = {}

    def set_rolled_groups(self, groups: Collection[int]) -> None:
        """Set the `groups` in which a rolling operation waits for the connections to end."""
        if groups != self._rolled:
            self._rolled = groups
            self.wake()

    def count_streams(self) -> int:
        """Return how many connections of a drained node are streams, for which no drain waits. Blocks."""
        streams = {
            group: set(departure.streams) for group, departure in list(self._departures.items()) if departure.streams
        }
        client_sockets = self._clients.sockets(streams) if streams else ()
        return sum(socket.connection.cookie in streams[socket.rule.group] for socket in client_sockets)

    async def run(self) -> None:
        """Open the filter's traffic meter, and take steps until cancelled."""
        with closing(TrafficMeter(self._config.pin_dir)) as self._meter:
            await super().run()

    async def step(self) -> StepResult:
        """Reload the web server for the connections that should leave this node, and reset those that may be reset."""
        report = await self._engine.report()
        reasons = self._reasons(report)
        for group in self._departures.keys() - reasons.keys():
            self._log_resets(group)
            del self._departures[group]
        if not reasons:
            return StepResult()
        now_s = asyncio.get_running_loop().time()
        for group, reason in reasons.items():
            departure = self._departures.setdefault(group, _Departure())
            fails = reason in (LeaveReason.FAILS, LeaveReason.HANGS)
            departure.failing_since_s = min(departure.failing_since_s, now_s) if fails else inf
        leaving, cost_s = await asyncio.to_thread(self._list_leaving, report, reasons)
        is_hurried = False
        for group, reason in reasons.items():
            departure = self._departures[group]
            group_sockets = [socket for socket in leaving if socket.rule.group == group]
            await self._reload_gracefully(group, group_sockets, now_s)
            if report.view is not None and self._config.me.id in report.view.drained:
                self._find_streams(group, group_sockets, now_s)
            for socket in group_sockets if reason is LeaveReason.ROLL else ():
                departure.trickles.setdefault(socket.connection.cookie, Trickle(now_s, socket.activity.sent_bytes))
            # A request that crosses a reset would have failed anyway, and a reload takes tenths of a second.
            is_due = now_s - departure.goodbye_s >= _GOODBYE_S or self._balancing.fails_all_requests(group)
            if reason is not LeaveReason.PLANNED and group_sockets and is_due:
                departure.resets += await asyncio.to_thread(
                    self._reset, reason, group_sockets, departure.trickles, now_s
                )
            if group_sockets and 0 <= now_s - departure.failing_since_s < _HURRY_S:
                is_hurried = True
            else:
                self._log_resets(group)
        pause_s = max(_HURRIED_STEP_S, _REST * cost_s) if is_hurried else max(_STEP_S, _CALM_REST * cost_s)
        return StepResult(again_s=pause_s)

    def _reasons(self, report: EngineReport) -> dict[int, LeaveReason]:
        """Return, by group, why this node's connections in buckets that have moved away should leave.

        Groups whose connections may stay are left out.
        """
        if report.view is None or not self._engine.goes_by_our_config(report):
            return {}
        me = self._config.me.id
        reasons = {}
        for group, bitmaps in enumerate(report.bitmaps):
            if group not in self._modules or not bitmaps.held:
                continue
            is_well = report.unavailability(me, group) is Unavailability.NONE
            if group in self._rolled:
                reasons[group] = LeaveReason.ROLL
            elif self._move_setting(group) is MoveConnections.NONE:
                continue
            elif me in report.view.drained:
                reasons[group] = LeaveReason.PLANNED
            elif not is_well or self._balancing.is_lowered(group):
                reasons[group] = self._balancing.leave_reason(group)
            elif self._balancing.has_moved_address(group):  # Or its visitors would reach two nodes by turns.
                reasons[group] = LeaveReason.FAILS
        return reasons

    def _move_setting(self, group: int) -> MoveConnections:
        """Return the `move_connections` setting of the module of `group`; HTTP for a group without a module."""
        module = self._modules[group]
        return module.move_connections if module else MoveConnections.HTTP

    def _list_leaving(
        self, report: EngineReport, reasons: Mapping[int, LeaveReason]
    ) -> tuple[list[ClientSocket], float]:
        """Return the sockets that should leave this node, and the processor seconds that it took to find them.

        These are in buckets that `report` shows to have moved away, in the groups of `reasons`. Only rules that carry
        HTTP or HTTPS count, except in a rolling operation or with `move_connections = "all"`.
        """
        began_s = thread_time()
        groups = [
            group
            for group, reason in reasons.items()
            if reason is not LeaveReason.PLANNED or self._graceful_units(group)
        ]
        held = []
        for socket in self._clients.sockets(groups) if groups else ():
            if report.bitmaps[socket.rule.group].held >> socket.bucket & 1:
                held.append(socket)
        rules = {socket.rule.index: socket.rule for socket in held}
        totals = self._meter.totals(rules) if rules else {}
        movable = set()
        for index, rule in rules.items():
            is_wanted = reasons[rule.group] is LeaveReason.ROLL or self._move_setting(rule.group) is MoveConnections.ALL
            if is_wanted or totals[index].statuses or rule in self._config.https_rules:
                movable.add(index)
        return [socket for socket in held if socket.rule.index in movable], thread_time() - began_s

    def _graceful_units(self, group: int) -> list[str]:
        """Return the services of `group` that close their keep-alive connections gracefully at a reload."""
        module = self._modules[group]
        if module is None or module.move_connections is MoveConnections.NONE or not systemd.present():
            return []
        return [unit for unit in module.services if re.split(r"@|\.service$", unit)[0] in _GRACEFUL_SERVERS]

    async def _reload_gracefully(self, group: int, kept: list[ClientSocket], now_s: float) -> None:
        """Reload the web server of `group` gracefully, so that it closes the keep-alive connections `kept`.

        Does nothing if there has already been a reload for each of them, because a reload leaves old workers while they
        have streams. Also does nothing within `_GOODBYE_S` of the last reload, or if no service of the group reloads
        gracefully.
        """
        departure = self._departures[group]
        is_new = any(socket.connection.cookie not in departure.told_s for socket in kept)
        if not is_new or now_s - departure.goodbye_s < _GOODBYE_S or not (units := self._graceful_units(group)):
            return
        departure.told_s = {
            socket.connection.cookie: departure.told_s.get(socket.connection.cookie, now_s) for socket in kept
        }
        departure.has_said_goodbye = await systemd.begin_reload(units)
        if departure.has_said_goodbye:
            departure.goodbye_s = now_s
            name = self._config.groups[group].name
            text = f"{self._config.me.name} reloads {listed(units)}, so that the keep-alive connections of {name} move"
            self._emit(EventType.CONNECTIONS_GOODBYE, text, {"group": name, "count": len(kept)})

    def _find_streams(self, group: int, kept: list[ClientSocket], now_s: float) -> None:
        """Mark as streams those connections in `kept` that are still open and at rest `_STREAM_S` after the reload.

        A drain does not wait for streams. An event says so once.
        """
        departure = self._departures[group]
        if not departure.has_said_goodbye:
            return
        for socket in kept:
            cookie = socket.connection.cookie
            is_due = cookie not in departure.streams and now_s - departure.told_s.get(cookie, now_s) >= _STREAM_S
            if is_due and is_at_rest(socket.activity, self._meter.wait_of(self._hash_key, socket.ends)):
                departure.streams.add(cookie)
        if departure.streams and not departure.has_told_of_streams:
            departure.has_told_of_streams = True
            name = self._config.groups[group].name
            summary = f"streams of {name}, such as WebSockets, stay open on {self._config.me.name}"
            text = f"{summary}. The drain does not wait for them; they end with the application, or at drain_deadline_s"
            self._emit(EventType.CONNECTIONS_STAY, text, {"group": name, "count": len(kept)})

    def _reset(
        self, reason: LeaveReason, kept: list[ClientSocket], trickles: Mapping[bytes, Trickle], now_s: float
    ) -> int:
        """Reset those connections in `kept` that may be reset for `reason`, and return how many.

        `trickles` has, by socket cookie, each connection's progress during a rolling operation, which may also allow
        its reset.
        """

        def are_due() -> Iterator[Connection]:
            """Yield the connections to reset one by one, so that the meter's data are still fresh at each reset."""
            for socket in kept:
                wait = self._meter.wait_of(self._hash_key, socket.ends)
                trickle = trickles.get(socket.connection.cookie)
                if may_reset(reason, socket.activity, wait) or (
                    trickle and trickle.may_reset(socket.activity, wait, now_s)
                ):
                    self._meter.forget(self._hash_key, socket.ends)
                    yield socket.connection

        return sockets.end(are_due())

    def _log_resets(self, group: int) -> None:
        """Emit an event for the unreported resets in `group` if this node fails its clients there, and zero their
        count.
        """
        departure = self._departures[group]
        if departure.resets and departure.failing_since_s < inf:
            name = self._config.groups[group].name
            summary = f"{counted(departure.resets, 'keep-alive connection')} of {name}"
            text = f"{self._config.me.name} has reset {summary}, so that their clients go to a node that serves them"
            self._emit(EventType.CONNECTIONS_RESET, text, {"group": name, "count": departure.resets})
        departure.resets = 0
