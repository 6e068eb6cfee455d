# SPDX-License-Identifier: Apache-2.0
"""Takes this node out of the farm: first no new clients, then its last connections, then the node."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from pathlib import Path

from farmd.base.clock import boot_ns
from farmd.base.durable import replace_file
from farmd.base.errors import FarmError, Refused
from farmd.cluster.engine.report import EngineReport
from farmd.config.farmconfig import FarmConfig
from farmd.daemon.part import TellEvent
from farmd.daemon.refusals import refuse_dark_leave
from farmd.daemon.requesting import carry_out
from farmd.daemon.supervisor import EngineSupervisor
from farmd.model.answers import ProblemData
from farmd.model.nodes import SILENT, MemberState
from farmd.modules.memory import boot_id

_LOOK_S = 0.25
_MARK = "departs"
"""A file in the state folder. It exists while this node waits to leave. It holds the server's boot id, the deadline in
CLOCK_BOOTTIME nanoseconds, `_KEPT` if the departure has no drain of its own to end, `_SERVES` if the node could not be
drained, and `_FORCED` if the order was that.
"""
_KEPT, _SERVES, _FORCED = " kept", " serves", " forced"
_TURN_S = 1.0
"""Nodes that are to leave together go by their numbers, this far apart: each must see the one before go."""
_READY = "`farmctl ready` has ended its drain"
_RESTART_S = 30.0
"""A farmd that starts this long after the deadline drops the departure: it was started to bring its node back."""
_HANDOVER_NS = 20_000_000_000
"""How long a module gets to move to another node, even if the order was to leave at once."""


def mark_of(config: FarmConfig) -> Path:
    """The file that shows an interrupted departure."""
    return config.state_dir / _MARK


def has_left_a_drain(config: FarmConfig) -> bool:
    """Whether an interrupted departure is not resumed, and nobody else wants its drain. That drain must be ended."""
    with suppress(OSError, ValueError):
        return _KEPT not in mark_of(config).read_text() and left_s(config) is None
    return False


def left_s(config: FarmConfig) -> float | None:
    """How long the connections still have, if a restart of farmd has just interrupted a departure."""
    with suppress(OSError, ValueError):
        boot, until_ns, *_ = mark_of(config).read_text().split()
        rest_s = (int(until_ns) - boot_ns()) / 1e9
        if boot == boot_id() and rest_s > -_RESTART_S:
            return max(rest_s, 0.0)
    return None


class Departure:
    """Takes this node out of the farm. A second order replaces the first order's deadline, and `ready` ends it.

    Other nodes may leave or fail while this one waits. So it asks again at the end whether the farm can do without it.
    """

    def __init__(
        self,
        engine: EngineSupervisor,
        config: FarmConfig,
        tell: TellEvent,
        movable: Callable[[], Collection[str]] = tuple,
    ) -> None:
        """`movable`: see `ModuleHost`."""
        self._engine = engine
        self._movable = movable
        self._me = config.me.id
        self._config, self._mark = config, mark_of(config)
        self._tell = tell
        self._task: asyncio.Task[None] | None = None
        self._drained_by_us = False
        """The node was drained only for this departure, so it must not be drained when it comes back."""
        self._until_ns = self._handed_over_ns = 0
        """When the node leaves though it has connections, and when though it has a module that could move."""
        self._drained_epoch: int | None = None
        """The first view that has shown this node as drained since the order to leave."""
        self._is_forced = False
        self._has_looked = asyncio.Event()
        self._written = ""

    def begin(self, within_s: float, *, force: bool = False) -> None:
        """Drain for so many seconds at most, then leave; with `force` even if nobody serves then. Returns at once."""
        if self._task is not None:
            self._task.cancel()
        self._until_ns = boot_ns() + round(within_s * 1e9)
        self._handed_over_ns = max(self._until_ns, boot_ns() + _HANDOVER_NS)
        self._drained_epoch, self._is_forced = None, force
        looked = self._has_looked = asyncio.Event()
        self._task = asyncio.create_task(self._go(), name="departure")
        self._task.add_done_callback(lambda _: looked.set())

    async def has_drained(self) -> bool:
        """Wait until the departure has drained this node, or could not. After a drain, each `ready` shows in a view."""
        await self._has_looked.wait()
        return self._drained_epoch is not None

    def go_on(self) -> None:
        """Resume a departure that a restart of farmd interrupted."""
        if (rest_s := left_s(self._config)) is not None:
            mark = self._mark.read_text()
            self._drained_by_us = _KEPT not in mark
            self.begin(rest_s, force=mark.endswith(_FORCED))
            if _SERVES not in mark:
                self._drained_epoch = 0  # If the drain is over, somebody has ended it while farmd was away.

    @property
    def is_waiting(self) -> bool:
        """Whether this node is to leave, and has not begun to."""
        return self._task is not None and not self._task.done() and not self._engine.leaving

    def take_back(self) -> None:
        """A person wants this node to serve. No view may have shown its drain yet."""
        if self._task is not None and self.is_waiting:
            self._task.cancel()
            self._stay(_READY)

    def note_ready(self, epoch: int) -> None:
        """The view `epoch` has ended a drain of this node. Another drain may follow before the next look."""
        if self._drained_epoch is not None and epoch > self._drained_epoch:
            self.take_back()

    async def keep_drain(self) -> None:
        """A person has ordered a drain of this node, so the drain shall outlast the departure."""
        if self.is_waiting and self._drained_by_us:
            self._drained_by_us = False
            await self._write_mark()

    def problems(self) -> Iterator[ProblemData]:
        """For `status`: what a departure still waits for."""
        if self._task is None or self._task.done() or (left_ns := self._left_ns()) <= 0:
            return
        name = self._config.me.name
        when = "its modules have moved" if self._movable() else "its last connection ends"
        yield ProblemData(
            severity="warning",
            text=f"{name} leaves the farm when {when}, in {math.ceil(left_ns / 1e9)} s at the latest",
            next_step=f"Wait, or keep it in the farm with `farmctl ready {name}`",
            order="ready",
        )

    def _left_ns(self) -> int:
        return (self._handed_over_ns if self._movable() else self._until_ns) - boot_ns()

    async def _go(self) -> None:
        while True:
            with suppress(FarmError):  # The engine died; the supervisor replaces it.
                report = await self._engine.report()
                if self._is_taken_back(report):
                    self._stay(_READY)
                    return
                if self._left_ns() > 0 and await self._is_free(report) and not self._movable():
                    break
            if self._left_ns() <= 0:
                break
            self._has_looked.set()
            await asyncio.sleep(_LOOK_S)
        self._has_looked.set()
        if not self._is_forced and (why := await self._why_needed()):
            self._drained_epoch = None  # The `ready` that follows is not a person's.
            if self._drained_by_us and why != _READY:
                with suppress(FarmError):
                    await self._engine.ask("request", kind="ready", member=self._me, lasting=True)
            self._stay(why)
            return
        self._engine.leaving = True
        try:
            await self._engine.ask("request", kind="leave", ready=self._drained_by_us)
            self._mark.unlink(missing_ok=True)
        except FarmError as error:
            self._engine.leaving = False
            self._tell("leave.failed", str(error))

    async def _why_needed(self) -> str:
        """Why this node must stay now; "" if it may go."""
        try:
            if (view := (await self._engine.report()).view) is not None:
                await asyncio.sleep(_TURN_S * sum(node < self._me for node in view.drained & view.members))
            report = await self._engine.report()
            heard = {peer.id for peer in report.peers if peer.state not in SILENT}
            if report.view is not None and {node.id for node in self._config.nodes} & heard - report.view.members:
                await asyncio.sleep(_TURN_S)  # A node that leaves is out of the view before it says goodbye.
                report = await self._engine.report()
            if self._is_taken_back(report):
                return _READY
            refuse_dark_leave(self._config, report, self._movable())
        except Refused as error:
            return error.cause
        except FarmError:
            pass  # Without an engine this node neither votes nor serves.
        return ""

    def _stay(self, why: str) -> None:
        self._drained_by_us, self._written = False, ""
        self._mark.unlink(missing_ok=True)
        self._tell("leave.failed", f"{self._config.me.name} stays in the farm: {why}")

    def _is_taken_back(self, report: EngineReport) -> bool:
        """Whether a person has ended the drain, on any node."""
        if report.view is None or self._me not in report.view.members:
            return False
        if self._me not in report.view.drained:
            return self._drained_epoch is not None
        if self._drained_epoch is None:
            self._drained_epoch = report.view.epoch
        return False

    async def _is_free(self, report: EngineReport) -> bool:
        """Whether no connection is left here. Drains the node if it is not drained yet. Raises FarmError."""
        view = report.view
        if view is None or self._me not in view.members:
            return True
        others = view.members - {self._me}
        if self._drained_by_us and others and view.members <= view.drained:
            await self._serve_again(turn=sum(node < self._me for node in others))
            return False
        is_last = bool(others) and others <= view.drained  # While this node drained, no node would serve.
        if self._me in view.drained or is_last:
            await self._write_mark()
            mine = [peer for peer in report.peers if peer.id == self._me]
            if self._me in view.drained:
                return any(peer.state is MemberState.DRAINED for peer in mine)
            return not any(peer.connections for peer in mine)
        self._drained_by_us = True
        await self._write_mark()
        if (drained := await carry_out(self._engine, kind="drain", member=self._me)) is not None:
            self._drained_epoch = drained.epoch
        return False

    async def _serve_again(self, turn: int) -> None:
        """End the departure's drain, because all nodes are drained. Raises FarmError.

        Nodes that got the order together do this together. They look again by their numbers, so the last one serves.
        """
        self._drained_epoch = None  # The `ready` that follows is not a person's.
        if await carry_out(self._engine, kind="ready", member=self._me) is not None:
            self._drained_by_us = False
            await self._write_mark()
            await asyncio.sleep(turn * _LOOK_S)

    async def _write_mark(self) -> None:
        """Write the mark if it has changed. If the disk refuses, the next look tries again."""
        serves = not self._drained_by_us and self._drained_epoch is None
        words = ("" if self._drained_by_us else _KEPT) + _SERVES * serves + _FORCED * self._is_forced
        if (text := f"{boot_id()} {self._until_ns}{words}") != self._written:
            self._written = text
            try:
                await asyncio.to_thread(replace_file, self._mark, text.encode())
            except OSError:
                self._written = ""
