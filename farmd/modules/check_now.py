# SPDX-License-Identifier: Apache-2.0
"""Runs the checks of modules on demand, for whoever has just changed their files or their applications."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from farmd.model.rolling import PROBE_S, CheckOutcome
from farmd.modules.supervisor import ModuleSupervisor

_AGAIN_S = 0.4
"""The pause between two rounds, which is a failing check's default pace. These runs count towards `fall`, too."""
_STATE = "state"
"""Stands for the checks of a module that has none, while it does not run."""


async def check_now(supervisors: Sequence[ModuleSupervisor], within_s: float) -> list[CheckOutcome]:
    """Run the checks of the modules that should run on this node, until all pass or `within_s` is over.

    Return the outcomes of the last round.
    """
    clock = asyncio.get_running_loop().time
    until_s = clock() + within_s
    while True:
        probes = (
            _run_check(supervisor, check)
            for supervisor in supervisors
            if _should_run(supervisor)
            for check in _checks_of(supervisor)
        )
        outcomes = await asyncio.gather(*probes)
        if all(outcome["passes"] for outcome in outcomes) or clock() >= until_s:
            return outcomes
        await asyncio.sleep(min(_AGAIN_S, until_s - clock()))


def _should_run(supervisor: ModuleSupervisor) -> bool:
    """Return whether the supervisor's module is expected to run on this node, even if it has failed."""
    machine = supervisor.machine
    is_wanted = machine.wanted or bool(machine.failure or supervisor.unconfigured) or not supervisor.has_begun
    return is_wanted and machine.allowed and not supervisor.is_follower


def _checks_of(supervisor: ModuleSupervisor) -> list[str]:
    """Return the names of a module's checks to run; the pseudo-check `state` if it has none and does not serve."""
    return supervisor.checks.deciding() or ([] if supervisor.machine.serves else [_STATE])


async def _run_check(supervisor: ModuleSupervisor, check: str) -> CheckOutcome:
    """Run a module's `check` once, within 30 s, and return its outcome.

    If the check fails while the module does not serve, the outcome's message gives the module's state instead.
    """
    name = supervisor.config.name
    try:
        async with asyncio.timeout(PROBE_S):
            passes, message = await supervisor.checks.poll_now(check)
    except TimeoutError:
        passes = False
        message = supervisor.checks.not_run().get(check, f"{check} gave no answer within {PROBE_S:g} s")
    if not passes and not supervisor.machine.serves:
        cause = supervisor.machine.failure or supervisor.unconfigured or supervisor.waits_for.why or supervisor.cause
        message = f"{name} is {supervisor.state}" + (f": {cause}" if cause else "")
    return CheckOutcome(module=name, check=check, passes=passes, said=message)
