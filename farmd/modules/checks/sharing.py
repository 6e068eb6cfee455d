# SPDX-License-Identifier: Apache-2.0
"""Runs a command check once for all modules that have it.

Each module keeps its own `CheckWatch`, with its own `rise` and `fall`. The first that is due begins a run, and that
wakes the others. No module counts a run twice, or one that began before its check did.
"""

from __future__ import annotations

import asyncio
from collections.abc import Hashable
from contextlib import suppress

from farmd.config.module.values import ModuleCheck, ModuleConfig
from farmd.modules.checks.probe import ModuleProbe
from farmd.modules.checks.runner.calls import MayReadModule
from farmd.modules.checks.runner.client import ask_runner

_READ_S = 2.0
_READ_AGAIN_S = 300.0
"""A script may be edited without a change of the configuration."""


class SharedCommands:
    """The command checks of all modules on this node."""

    def __init__(self) -> None:
        self._runs: dict[Hashable, _CommonRuns] = {}

    def join(self, module: ModuleConfig, check: ModuleCheck, own: ModuleProbe, search_path: str) -> ModuleProbe:
        """Return a probe for the command `check` of `module` that shares its runs with other modules' equal checks.

        `own` is the module's unshared probe, which is used if the results may differ between modules. `search_path` is
        the command's PATH, in which its programs are looked up to find that out.
        """
        variables = frozenset(module.environment.items())
        key = (check.name, check.target, check.user, check.interval_s, check.timeout_s, check.phase, variables)
        runs = self._runs.setdefault(key, _CommonRuns(own, MayReadModule(check.target, search_path)))
        runs.modules.add(module.name)
        return _SharedProbe(runs, own)


class _CommonRuns:
    """The runs of one command, one at a time."""

    def __init__(self, probe: ModuleProbe, question: MayReadModule) -> None:
        """Prepare to share the runs of `probe`. `question` asks the check runner whether results
        may differ by module.
        """
        self.modules: set[str] = set()
        self.count = 0
        """How many runs have begun."""
        self.next_begins = asyncio.Event()
        self._probe = probe
        self._question = question
        self._asking = asyncio.Lock()
        self._ask_at_s = 0.0
        self._may_differ = True
        self._run: asyncio.Task[str] | None = None
        self._waiters = 0

    async def can_be_shared(self) -> bool:
        """Return whether several modules have this command, and would all get the same result."""
        now_s = asyncio.get_running_loop().time
        async with self._asking:
            if len(self.modules) > 1 and now_s() >= self._ask_at_s:
                with suppress(TimeoutError):
                    self._may_differ = await ask_runner(self._question, _READ_S)
                self._ask_at_s = now_s() + _READ_AGAIN_S
        return not self._may_differ

    async def after(self, count: int) -> tuple[int, asyncio.Task[str]]:
        """Return the number and task of a finished run later than the first `count`, starting one if need be."""
        self._waiters += 1
        try:
            while True:
                if self._run is None or (self._run.done() and (self.count <= count or self._run.cancelled())):
                    self._run = asyncio.create_task(self._probe.poll(), name="shared check")
                    self.count += 1
                    self.next_begins.set()
                    self.next_begins.clear()
                number = self.count
                run = self._run
                await asyncio.wait([run])
                if number > count and not run.cancelled():
                    return number, run
        finally:
            self._waiters -= 1
            if not self._waiters and self._run is not None:
                self._run.cancel()


class _SharedProbe(ModuleProbe):
    """One module's probe for a command check that other modules may have too."""

    def __init__(self, runs: _CommonRuns, own: ModuleProbe) -> None:
        """Prepare to take results from the shared `runs`, or from the module's `own` probe if they cannot be shared."""
        self._runs = runs
        self._own = own
        self.keeps_time = own.keeps_time
        self._spent = runs.count
        """So many of the runs this module has counted, or must not count."""

    async def poll(self) -> str:
        """Return the result of a shared run that this module has not counted yet, or else run the
        module's own probe.
        """
        if not await self._runs.can_be_shared():
            self.expire()
            return await self._own.poll()
        number, run = await self._runs.after(self._spent)
        self._spent = max(self._spent, number)
        return run.result()

    async def changed(self) -> None:
        """Wait until a shared run has begun that this module has not counted."""
        if self._runs.count <= self._spent:
            await self._runs.next_begins.wait()

    def expire(self) -> None:
        """Keep the next poll from using a run that has begun already."""
        self._spent = self._runs.count
