# SPDX-License-Identifier: Apache-2.0
"""Runs the checks of modules on demand, for whoever has just changed their files or their applications."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from farmd.model.rolling import PROBE_S, CheckOutcome
from farmd.modules.supervisor import ModuleSupervisor

_AGAIN_S = 0.4
"""As a failing check's default pace. These probes count towards `fall`, too."""
_STATE = "state"
"""Stands for the checks of a module that has none, while it does not run."""


async def check_now(supervisors: Sequence[ModuleSupervisor], within_s: float) -> list[CheckOutcome]:
    """Probe the modules that should run here, until all checks pass in one round or `within_s` is over."""
    clock = asyncio.get_running_loop().time
    until_s = clock() + within_s
    while True:
        probes = (_probe(one, check) for one in supervisors if _should_run(one) for check in _checks_of(one))
        outcomes = await asyncio.gather(*probes)
        if all(one["passes"] for one in outcomes) or clock() >= until_s:
            return outcomes
        await asyncio.sleep(min(_AGAIN_S, until_s - clock()))


def _should_run(supervisor: ModuleSupervisor) -> bool:
    machine = supervisor.machine
    is_wanted = machine.wanted or bool(machine.failure or supervisor.unconfigured) or not supervisor.has_begun
    return is_wanted and machine.allowed and not supervisor.is_follower


def _checks_of(supervisor: ModuleSupervisor) -> list[str]:
    return supervisor.checks.deciding() or ([] if supervisor.machine.serves else [_STATE])


async def _probe(supervisor: ModuleSupervisor, check: str) -> CheckOutcome:
    name = supervisor.config.name
    try:
        async with asyncio.timeout(PROBE_S):
            passes, said = await supervisor.checks.poll_now(check)
    except TimeoutError:
        passes = False
        said = supervisor.checks.not_run().get(check, f"{check} gave no answer within {PROBE_S:g} s")
    if not passes and not supervisor.machine.serves:
        cause = supervisor.machine.failure or supervisor.unconfigured or supervisor.waits_for.why or supervisor.cause
        said = f"{name} is {supervisor.state}" + (f": {cause}" if cause else "")
    return CheckOutcome(module=name, check=check, passes=passes, said=said)
