# SPDX-License-Identifier: Apache-2.0
"""Restarts one service of a module on purpose, as a deployment does. The module's scripts and other services rest."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable, Sequence
from contextlib import ExitStack

from farmd.base.errors import FarmError
from farmd.host import systemd
from farmd.modules.supervisor import ModuleSupervisor

_POLL_S = 0.1
_BEGIN_S = 30.0
"""A farmd that has just started gets this long to find out which modules run here."""


def supervisors_of(unit: str, supervisors: Iterable[ModuleSupervisor]) -> list[ModuleSupervisor]:
    """Return those `supervisors` whose module has the service `unit`, which is named without `.service`."""
    return [supervisor for supervisor in supervisors if {unit, f"{unit}.service"} & set(supervisor.config.units)]


async def restart_unit(unit: str, supervisors: Sequence[ModuleSupervisor]) -> bool:
    """Restart the service `unit` of the modules of `supervisors`, and wait until systemd has started it again.

    A start or stop of those modules that is under way ends first. Return False if none of them runs on this node, or
    still does: a single instance may have moved to another. Raises FarmError if the service does not start.
    """
    for supervisor in supervisors:
        supervisor.end_pause()  # The new files may mend it.
    begun_by_s = time.monotonic() + _BEGIN_S
    while not all(_is_at_rest(supervisor, begun_by_s) for supervisor in supervisors):  # noqa: ASYNC110
        await asyncio.sleep(_POLL_S)
    if not _any_runs(unit, supervisors):
        return False
    with ExitStack() as planned:
        for supervisor in supervisors:
            planned.enter_context(supervisor.planned_restart(unit))
        try:
            await systemd.restart(unit)
        except FarmError:
            if _any_runs(unit, supervisors):  # Else the module's stop has replaced systemd's job.
                raise
    return _any_runs(unit, supervisors)


def _is_at_rest(supervisor: ModuleSupervisor, begun_by_s: float) -> bool:
    """Return whether no start or stop of the module is under way, and its supervisor has begun or is overdue."""
    return supervisor.machine.busy is None and (supervisor.has_begun or time.monotonic() > begun_by_s)


def _any_runs(unit: str, supervisors: Sequence[ModuleSupervisor]) -> bool:
    """Return whether one of `supervisors` runs its application, or else its worker `unit`, on this node."""
    return any(supervisor.machine.serves or supervisor.workers.runs(unit) for supervisor in supervisors)
