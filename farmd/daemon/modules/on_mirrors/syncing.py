# SPDX-License-Identifier: Apache-2.0
"""Asks a mirror module's database whether its commits would survive a failover, and makes a new one sync them."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from enum import StrEnum, auto

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.databases import (
    COMMIT_SYNC_NOT_ASKED,
    COMMIT_SYNC_UNKNOWN,
    COMMITS_NOT_SYNCED,
    DATA_ONLY_IN_MEMORY,
    NOT_MADE_DURABLE,
)
from farmd.base.findings.finding import Finding
from farmd.base.privacy import private
from farmd.config.module.declared_data import is_disposable
from farmd.config.module.values import ModuleConfig
from farmd.daemon.runtime.controller import Controller, StepResult
from farmd.host import systemd
from farmd.modules.outside import EmitWithCause
from farmd.modules.templates import catalogue

_ASK_S, _MEND_S = 8, 15
_SWITCHOVER_S = 3.0
_AGAIN_S = 60.0
_STOPS_DRAIN_S = 10.0
"""Seconds between checks while the finding refuses a drain."""


class Lapse(StrEnum):
    """How far a commit has got when it returns, by a setting of the database."""

    UNSYNCED = auto()
    """A commit is written. The standby has it if each write waits for the standby."""
    UNWRITTEN = auto()
    """A commit is in the database's memory, which no mirror sees. A clean stop writes it."""
    UNSAVED = auto()
    """Not even a clean stop keeps it."""


class CommitWatch(Controller):
    """Judges the settings of one module's database while that serves on this node."""

    name = "commits"
    every_s = 1.0

    def __init__(self, config: ModuleConfig, serves: Callable[[], bool], emit: EmitWithCause) -> None:
        super().__init__()
        self._config, self._serves, self._emit_about = config, serves, emit
        self._is_watched = bool(catalogue.unsynced_script(config.services)) and not is_disposable(config)
        self._due_s = 0.0
        self._asking = asyncio.Lock()
        self.finding: Finding | None = None

    async def step(self) -> StepResult:
        """Ask the database after each start, which reads its settings anew, and then every minute."""
        if not self._serves():
            self.finding, self._due_s = None, 0.0
        elif time.monotonic() >= self._due_s:
            await self._check()
        return StepResult()

    async def refuse_loss(self) -> None:
        """Raise Refused if the database would lose data even by a clean stop."""
        with suppress(TimeoutError):  # Then the last check counts: a database that hangs is a reason to move.
            async with asyncio.timeout(_SWITCHOVER_S):
                if self._serves() and catalogue.durable_script(self._config.services):  # Others keep a log.
                    await self._check()
        if self.finding and DATA_ONLY_IN_MEMORY.matches(self.finding):
            raise self.finding.variant(about="switchover of {module}").as_error()

    async def _check(self) -> None:
        if not self._is_watched:
            return
        async with self._asking:
            lapses = await unsynced_settings(self._config.services)
        before, self.finding = self.finding, judge_commits(self._config, lapses)
        stops_drain = self.finding and DATA_ONLY_IN_MEMORY.matches(self.finding)
        self._due_s = time.monotonic() + (_STOPS_DRAIN_S if stops_drain else _AGAIN_S)
        if self.finding and self.finding != before:
            self._emit_about(
                "module.unfit", f"is not safe: {self.finding.text}", self.finding.text, self.finding.as_event()
            )


def judge_commits(config: ModuleConfig, lapses: dict[str, Lapse] | None) -> Finding | None:
    """Return what the database's `lapses` mean for the mirror of `config`. None stands for unknown settings. Pure."""
    assert config.pair is not None
    # In an image, a write stays in the primary's page cache until it is synced.
    needs_fsync = config.pair.ack == "barrier" or bool(config.pair.image_bytes)
    if lapses is None:
        if any(map(catalogue.is_database, config.services)):
            return COMMIT_SYNC_UNKNOWN(module=config.name)
        return COMMIT_SYNC_NOT_ASKED(module=config.name) if needs_fsync else None
    if unsaved := [setting for setting, lapse in lapses.items() if lapse is Lapse.UNSAVED]:
        return DATA_ONLY_IN_MEMORY(module=config.name, settings=unsaved)
    losing = [setting for setting, lapse in lapses.items() if needs_fsync or lapse is Lapse.UNWRITTEN]
    return COMMITS_NOT_SYNCED(module=config.name, settings=losing) if losing else None


async def unsynced_settings(services: Sequence[str]) -> dict[str, Lapse] | None:
    """Return the settings of the database `services` that let a commit return without an fsync.

    Returns None if they cannot be read.
    """
    script = catalogue.unsynced_script(services)
    status, lines = await _run(script, "farmd reads a database's settings", _ASK_S)
    with suppress(ValueError):
        if status == 0:
            return {setting: Lapse(word) for word, _, setting in (line.partition(" ") for line in lines)}
    return None


async def durability_obstacle(services: Sequence[str]) -> str:
    """Return why `make_durable` would fail for the database `services`, or "". Changes nothing."""
    status, lines = await _run(catalogue.durable_script(services), "farmd examines a database", _ASK_S, "check")
    return _cause(lines) if status != 0 else ""


async def make_durable(config: ModuleConfig) -> bool:
    """Have the running database of `config` sync each commit, if its template knows how, and it is no cache.

    Returns False while the database is still at work: then it must not be stopped, and this must be called again.
    Raises Refused if it cannot be done.
    """
    script = catalogue.durable_script(config.services)
    if not script or is_disposable(config) or not systemd.present():
        return True
    status, lines = await _run(script, "farmd makes a database durable", _MEND_S)
    if status not in (0, os.EX_TEMPFAIL):
        raise NOT_MADE_DURABLE.error(unit=config.services[0], cause=_cause(lines))
    return status == 0


def _cause(lines: Sequence[str]) -> str:
    return private("; ".join(lines)) or "it does not answer"


async def _run(script: str, about: str, within_s: int, argument: str = "") -> tuple[int | None, list[str]]:
    """Run a template's `script` as root, and return its exit status and its lines. The status is None without one."""
    if not script or not systemd.present():
        return None, []
    # It always succeeds, or the journal would show a failed unit.
    argv = ["sh", "-c", f'timeout {within_s} sh -c "$0" sh "$1" 2>/dev/null; echo $?', script, argument]
    with suppress(FarmError, TimeoutError, ValueError):
        result = await systemd.run_unconfined(argv, about, timeout_s=2 * within_s)
        *lines, status = result.output.strip().splitlines()
        return int(status), lines
    return None, []
