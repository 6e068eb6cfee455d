# SPDX-License-Identifier: Apache-2.0
"""SafeKit's custom checkers: a script that goes on forever and says by `safekit set` how things are."""

from __future__ import annotations

import asyncio
import shlex
import subprocess
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path

from farmd.base.errors import reason
from farmd.host import processes, systemd
from farmd.host.cgroups import ControlGroup
from farmd.model.runtime.resources import ResourceState
from farmd.modules.checks.watch import WasHeld

_AGAIN_S = 5.0
"""The wait before a checker that has ended is started again."""
_POLL_S = 10.0
"""How often farmd looks whether a signal has stopped the checker, and whether the checker is silent."""
_SILENT_S = 60.0
"""A checker that has said nothing for this long counts as good until it speaks: it may speak only at a fault."""
_ROUND_S = 15.0
"""After writes were held up, a checker gets this long to take back its "down"."""
_ASK_S = 1.0


class LoopingScript:
    """Keeps a checker running until `stop`. The interface is that of `farmd.modules.checks.watch.CheckWatch`."""

    def __init__(
        self,
        argv: list[str],
        group: ControlGroup,
        environment: Mapping[str, str],
        news: Callable[[], None],
        first_s: float = 0.0,
        was_held: WasHeld | None = None,
    ) -> None:
        """Start the checker script `argv` in the control group `group`, which nothing else uses.

        `news` is called at each change. A "down" within the first `first_s` seconds counts only when they are over.
        `was_held` says whether farmd has lately held up the application's writes; a "down" waits until it has not.
        """
        self._argv = argv
        self._group = group
        self._environment = environment
        self._news = news
        self._was_held = was_held
        self._doubting: asyncio.Task[None] | None = None
        self.state = ResourceState.INIT
        self.good: bool | None = None
        self.text = f"{Path(argv[0]).name} has not said anything yet"
        self._process: subprocess.Popen[bytes] | None = None
        self._heard_s = time.monotonic()
        self._starts_until_s = self._heard_s + first_s
        self._is_early = False
        """The script has said "down" of an application that was just started. That counts when `first_s` is over."""
        self._task = asyncio.create_task(self._run(), name="checker")

    def set(self, state: ResourceState) -> None:
        """Record the `state` that the script reports. A "down" waits while farmd holds up the application's writes."""
        if state is ResourceState.DOWN and self._was_held is not None:
            if self._doubting is None or self._doubting.done():
                self._doubting = asyncio.create_task(self._record_down_unless_held(self._was_held), name="checker")
        else:
            self._cancel_pending_down()
            self._record_state(state)

    async def _record_down_unless_held(self, was_held: WasHeld) -> None:
        """Record the state "down" once `was_held` says that farmd has not held up the application's writes lately."""
        while await was_held(_ROUND_S):  # noqa: ASYNC110 - another process knows
            await asyncio.sleep(_ASK_S)
        self._record_state(ResourceState.DOWN)

    def _cancel_pending_down(self) -> None:
        """Cancel a report of "down" that is still waiting to count."""
        doubting, self._doubting = self._doubting, None
        if doubting is not None:
            doubting.cancel()

    def _record_state(self, state: ResourceState) -> None:
        """Apply the reported `state`, and notify the owner. A "down" during the application's start is put off."""
        self._heard_s = time.monotonic()
        self.text = f"{Path(self._argv[0]).name} says {state}"
        self._is_early = state is ResourceState.DOWN and self._heard_s < self._starts_until_s
        if not self._is_early:
            self._starts_until_s = 0.0
            self.state = state
            self.good = {ResourceState.UP: True, ResourceState.DOWN: False}.get(state)
        self._news()

    def stop(self) -> None:
        """Kill the checker script and its children, and stop restarting it."""
        self._task.cancel()
        self._cancel_pending_down()
        self._group.end()
        if self._process is not None:
            self._process.kill()
            self._process.wait()

    async def _run(self) -> None:
        """Keep the checker script running: start it, and start it again `_AGAIN_S` after each end."""
        while True:
            self._group.make()
            try:
                self._process = self._start()
            except (OSError, ValueError) as error:
                self.text = f"{self._argv[0]} cannot be run: {reason(error)}"
            else:
                await self._end_of(self._process.pid)
                self.text = (
                    f"{shlex.join(self._argv[:1])} ended with status {self._process.wait()}, but must keep running"
                )
            if self.good is False:
                self._heard_s = time.monotonic()  # After "down", the next run gets `_SILENT_S` to speak.
            self.state, self.good = ResourceState.UNKNOWN, None
            self._news()
            self._apply_timeouts()
            await asyncio.sleep(_AGAIN_S)

    async def _end_of(self, pid: int) -> None:
        """Wait until the checker process `pid` ends. Kill the checker if a signal has stopped one of its processes."""
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(_POLL_S):
                    return await processes.end_of(pid)
            with suppress(OSError):  # The next round looks again.
                if any(processes.state_of(pid) == "T" for pid in self._group.processes()):
                    self._group.end()  # A stopped checker checks nothing: end it, and `_run` starts a new one.
            self._apply_timeouts()

    def _apply_timeouts(self) -> None:
        """Apply the timeouts: count an early "down" once the start is over, and a long silence as a pass."""
        if self._is_early and time.monotonic() >= self._starts_until_s:
            self._record_state(ResourceState.DOWN)
        if self.good is None and time.monotonic() - self._heard_s > _SILENT_S:
            self.good = True
            self.text += f"; it has reported no state for {_SILENT_S:.0f} s, so farmd treats it as passed"
            self._news()

    def _start(self) -> subprocess.Popen[bytes]:
        """Spawn the checker script in its control group, outside farmd's sandbox."""
        name = Path(self._argv[0])
        command = self._group.command(self._argv)
        return subprocess.Popen(
            systemd.unconfined(command, f"farmd check {name.name}", name.parent, self._environment),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            env=dict(self._environment),
            start_new_session=True,
        )
