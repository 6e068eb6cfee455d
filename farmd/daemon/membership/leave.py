# SPDX-License-Identifier: Apache-2.0
"""Takes this node out of the farm: drains it, waits for its last connections to end, and then lets it leave."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Iterator
from contextlib import suppress

from farmd.base.clock import boot_id, boot_ns
from farmd.base.errors import FarmError, Refused
from farmd.base.files.durable import replace_file
from farmd.base.findings.catalogue.member_commands import LEAVE_CALLED_OFF
from farmd.base.findings.catalogue.members import GATEWAY_UNREACHABLE, SELF_LEAVING
from farmd.base.findings.finding import Finding, event_of
from farmd.base.waiting import in_loose_thread
from farmd.cluster.engine.report import EngineReport
from farmd.cluster.engine.settings.engine_config import has_tiebreaker
from farmd.cluster.protocol.values.requests import Depart, Leave
from farmd.config.farm.values import FarmConfig, Profile
from farmd.daemon.changes.files import after_undo
from farmd.daemon.policy.health import shared_groups
from farmd.daemon.policy.preflight import check_leave
from farmd.daemon.policy.snapshot import Snapshot
from farmd.daemon.runtime.controller import EmitEvent
from farmd.daemon.runtime.engine import EngineSupervisor
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.model.cluster.nodes import MemberState
from farmd.model.cluster.view import View
from farmd.model.runtime.events import EventType

_POLL_S = 0.25
_MARK = "departs"
"""A file in the state folder. It exists while this node waits to leave. It holds the server's boot id, the deadline in
CLOCK_BOOTTIME nanoseconds, and `_FORCED` if the command had `force`.
"""
_FORCED = " forced"
_TURN_S = 1.0
"""Nodes that leave together do so in the order of their numbers, this many seconds apart.

Each node must see that the previous node has left, before it decides whether the farm can do without it.
The lowest node waits one turn, too: another node may have got its command earlier, and be leaving right now.
"""
_RESTART_S = 30.0
"""A farmd that starts this long after the deadline drops the departure: it was started to bring its node back."""
_HANDOVER_NS = 20_000_000_000
"""How long a module gets to move to another node, even if the command was to leave at once."""
_AFTER_JOB_NS = 5_000_000_000
"""How long a module gets to move once its workers have finished their jobs."""
_PATIENCE_S = 1.0
"""How long a leave waits for the disk, and for the other of two servers. Then it goes on without their answer."""


async def missed_by_peer(config: FarmConfig, nodes: ClusterNodes) -> str | None:
    """Ask the other of two nodes whether it reaches the tiebreaker and the gateway, and return which it misses.

    The result is a phrase such as "for node2, the tiebreaker". It is "" if the node misses neither or the cluster needs
    neither, and None if the node cannot be asked.
    """
    if config.profile is not Profile.AVAILABLE and not has_tiebreaker(config):
        return ""
    for peer in (node for node in config.nodes if node != config.me):
        with suppress(FarmError):
            status = (await nodes.call(peer.name, "GET", "/v1/status", within_s=_PATIENCE_S)).data
            if not all(vote["answers"] for vote in status.get("third_vote", ())):
                return f"for {peer.name}, the tiebreaker"
            if any(GATEWAY_UNREACHABLE.matches(problem) for problem in status["problems"]):
                return f"for {peer.name}, the gateway {config.gateway}"
            return ""
    return None


class Departure:
    """Takes this node out of the farm. A second command replaces the first command's deadline.

    The view names the departure, and drains the node for it. `ready` on any node takes the departure out of the view,
    and then this node stays. Other nodes may leave or fail while this one waits. So it asks again at the end whether
    the farm can do without it.
    """

    def __init__(
        self,
        engine: EngineSupervisor,
        config: FarmConfig,
        emit: EmitEvent,
        movable: Callable[[], frozenset[str]] = frozenset,
        nodes: ClusterNodes | None = None,
        missed_here: Callable[[], str] = lambda: "",
        probe_store: Callable[[], str] | None = None,
    ) -> None:
        """Prepare to take this node out of the cluster; nothing happens until `begin` or `resume`.

        `movable` returns the modules that run on this node and move away when it is drained. `missed_here` names the
        tiebreaker or gateway if it does not answer this node. `probe_store` tries a write to the tiebreaker's store,
        and returns its fault or "".
        """
        self._nodes = nodes
        self._missed_here = missed_here
        self._probe_store = probe_store
        self._engine = engine
        self.movable = movable
        self.finishes_job: Callable[[], bool] = lambda: False
        """Returns whether a worker was told to stop here, and still finishes its job."""
        self._me = config.me.id
        self._config, self._mark = config, config.state_dir / _MARK
        self._emit = emit
        self._task: asyncio.Task[None] | None = None
        self._until_ns = self._handed_over_ns = 0
        """Two deadlines: for the node's connections to end, and for its modules to move away."""
        self._is_forced = False
        self._is_agreed = False
        """Whether a view has named this departure."""
        self._is_drained = False
        self._has_polled = asyncio.Event()
        self._written = ""
        """The text that this process has written into the file `_MARK`."""

    def begin(self, within_s: float, *, force: bool = False) -> None:
        """Begin to drain this node in the background, and leave the cluster within `within_s` seconds.

        With `force`, leave even if the cluster needs this node. A departure that is under way is replaced. Modules that
        must move get at least `_HANDOVER_NS`.
        """
        if self._task is not None:
            self._task.cancel()
        self._until_ns = boot_ns() + round(within_s * 1e9)
        self._handed_over_ns = max(self._until_ns, boot_ns() + _HANDOVER_NS)
        self._is_agreed, self._is_drained, self._is_forced = False, False, force
        polled = self._has_polled = asyncio.Event()
        self._task = asyncio.create_task(self._drain_and_leave(), name="departure")
        self._task.add_done_callback(lambda _: polled.set())

    def leave_at_once(self) -> None:
        """Leave whether or not the cluster needs this node, unless a departure is under way."""
        if not self.is_wanted:
            self.begin(0, force=True)

    async def has_drained(self) -> bool | None:
        """Wait for the first attempt to drain this node after `begin`, and return whether it takes no new clients.

        Returns None if the cluster has not agreed on the departure in a view yet.
        """
        await self._has_polled.wait()
        return self._is_drained if self._is_agreed else None

    async def unreachable(self) -> str:
        """Return why the tiebreaker or the gateway is unusable, or "" if it is fine. See `check_leave`.

        The node that stays depends on it, so that node's word counts if it can be asked.
        """
        if self._probe_store is not None:
            with suppress(TimeoutError):
                if fault := await asyncio.wait_for(in_loose_thread(self._probe_store), _PATIENCE_S):
                    return fault
        peer_missed = None if self._nodes is None else await missed_by_peer(self._config, self._nodes)
        missed = self._missed_here() if peer_missed is None else peer_missed
        return missed and f"{missed} does not answer"

    async def undone(self) -> FarmConfig | None:
        """Return the configuration that a pending timed undo would bring, or None. See `after_undo`.

        Also None if the disk fails or hangs: such a node must be able to leave.
        """
        with suppress(FarmError, OSError):  # includes TimeoutError
            return await asyncio.wait_for(in_loose_thread(lambda: after_undo(self._config)), _PATIENCE_S)
        return None

    def resume(self) -> None:
        """Resume this node's departure from the cluster, if a restart of farmd has interrupted one.

        Does nothing after a reboot, or more than `_RESTART_S` after the departure's deadline.
        """
        with suppress(OSError, ValueError):
            mark = self._mark.read_text()
            boot, until_ns, *_ = mark.split()
            rest_s = (int(until_ns) - boot_ns()) / 1e9
            if boot == boot_id() and rest_s > -_RESTART_S:
                self.begin(max(rest_s, 0.0), force=mark.endswith(_FORCED))
                self._is_agreed = True

    @property
    def is_wanted(self) -> bool:
        """Whether this node waits to leave the cluster, or has begun to leave."""
        return self._engine.leaving or (self._task is not None and not self._task.done())

    def take_back(self) -> None:
        """Cancel this node's pending departure from the cluster, as after `farmctl undrain`, and log that it stays.

        This works even if no view names the departure yet. Does nothing if none is pending, or the node is already
        leaving.
        """
        if self._task is not None and not self._engine.leaving and self._task.cancel():
            self._task = None
            self._abandon(LEAVE_CALLED_OFF.error(me=self._config.me.name))

    def findings(self) -> Iterator[Finding]:
        """Yield a finding that says what a pending departure still waits for."""
        if self.is_wanted:
            name = self._config.me.name
            modules = sorted(self.movable())
            within_s = math.ceil(max(self._left_ns(), 0) / 1e9)
            yield SELF_LEAVING(me=name, modules=modules, connections=not modules, within_s=within_s, is_departure=True)

    def _left_ns(self) -> int:
        """Return the nanoseconds until this node leaves at the latest. Modules that must move get a later deadline."""
        return (self._handed_over_ns if self.movable() else self._until_ns) - boot_ns()

    async def _drain_and_leave(self) -> None:
        """Drain this node, wait until its connections and modules are gone or the time is up, then leave.

        The node stays if the departure is called off or, unless it is forced, if the cluster needs the node.
        """
        while True:
            try:
                report = await self._engine.report()
                if self._is_taken_back(report):
                    self._abandon(LEAVE_CALLED_OFF.error(me=self._config.me.name))
                    return
                if await self._poll_drain(report) and not self.movable():
                    break
                self._has_polled.set()
            except FarmError:
                # Try again. Either the engine has died, and the supervisor replaces it. Or a `ready` has replaced the
                # request at once; then the departure counts as the later command.
                pass
            if self.finishes_job():  # The worker's own time limit ends this wait. Without a lease it would be killed.
                self._handed_over_ns = max(self._handed_over_ns, boot_ns() + _AFTER_JOB_NS)
            if self._left_ns() <= 0:
                break
            await asyncio.sleep(_POLL_S)
        self._has_polled.set()
        if not self._is_forced and (why := await self._why_needed()):
            if not LEAVE_CALLED_OFF.matches(why):
                with suppress(FarmError):
                    await self._engine.request(Depart(self._me, is_wanted=False))
            self._abandon(why)
            return
        self._engine.leaving = True
        try:
            await self._engine.request(Leave())
            self._remove_mark()
            self._emit(EventType.LEAVE_BEGUN, f"{self._config.me.name} leaves the cluster now")
        except FarmError as error:
            self._engine.leaving = False
            self._emit(EventType.LEAVE_FAILED, str(error))

    async def _why_needed(self) -> FarmError | None:
        """Return the error that says why this node must stay in the cluster now, or None if it may leave.

        If other nodes are leaving too, first wait some seconds, so that nodes decide in the order of their ids.
        """
        undone, unreachable = await self.undone(), await self.unreachable()
        try:
            view = (await self._engine.report()).view
            if view is not None and (others := view.departures.waiting & view.members - {self._me}):
                await asyncio.sleep(_TURN_S * (1 + sum(node < self._me for node in others)))
            report = await self._engine.report()
            heard = report.heard
            if report.view is not None and {node.id for node in self._config.nodes} & heard - report.view.members:
                # A node that leaves is out of the view before it announces that it has left.
                await asyncio.sleep(_TURN_S)
                report = await self._engine.report()
            if self._is_taken_back(report):
                return LEAVE_CALLED_OFF.error(me=self._config.me.name)
            check_leave(Snapshot(self._config, report, undone, self.movable()), unreachable)
        except Refused as error:
            return error
        except FarmError:
            pass  # Without an engine this node neither votes nor serves, so it may go.
        return None

    def _abandon(self, why: FarmError) -> None:
        self._remove_mark()
        self._emit(EventType.LEAVE_FAILED, f"{self._config.me.name} stays in the cluster: {why.cause}", event_of(why))

    def _remove_mark(self) -> None:
        self._written = ""
        with suppress(OSError):  # A mark left over does no harm: no view names that departure any more.
            self._mark.unlink()

    def _is_taken_back(self, report: EngineReport) -> bool:
        """Return whether an administrator has called off this node's departure, on any node."""
        view = report.view
        if not self._is_agreed or view is None or self._me not in view.members:
            return False
        return self._me not in view.departures.waiting

    async def _poll_drain(self, report: EngineReport) -> bool:
        """Advance this node's drain for its departure, and return whether it may go: it has no connections left.

        Until a view names the departure, submit it to the engine and return False. Then keep the file that marks it up
        to date. Return True at once if the view in the engine's `report` lacks this node. Raises FarmError.
        """
        view = report.view
        if view is None or self._me not in view.members:
            return True
        if not self._is_agreed:
            if (after := await self._engine.submit(Depart(self._me))) is not None:
                self._is_agreed, self._is_drained = True, self._takes_no_clients(after)
                await self._write_mark()
            return False
        await self._write_mark()
        own_entries = [peer for peer in report.peers if peer.id == self._me]
        if self._me in view.drained:
            return any(peer.state is MemberState.DRAINED for peer in own_entries)
        return not any(
            peer.connections for peer in own_entries
        )  # All other nodes are drained, so this one still serves.

    def _takes_no_clients(self, view: View) -> bool:
        """Return whether `view` drains this node and leaves it no weight in any shared group.

        A drained node still takes the clients that no other node can serve.
        """
        groups = set(shared_groups(self._config)) & set(range(len(view.weights)))  # The view may have newer settings.
        return self._me in view.drained and not any(view.weight(group, self._me) for group in groups)

    async def _write_mark(self) -> None:
        """Write the file that marks a pending departure, if its text has changed. After a failure the next poll
        retries.
        """
        if (text := f"{boot_id()} {self._until_ns}{_FORCED * self._is_forced}") != self._written:
            self._written = text
            try:
                await asyncio.to_thread(replace_file, self._mark, text.encode())
            except OSError:
                self._written = ""
