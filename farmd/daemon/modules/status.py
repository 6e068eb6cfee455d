# SPDX-License-Identifier: Apache-2.0
"""What the local API says about one module on this node."""

from __future__ import annotations

import time

from farmd.model.answers import CheckData, DecisionData, ModuleData
from farmd.modules.keeper import ModuleKeeper
from farmd.modules.machine import Readiness


def data_of(keeper: ModuleKeeper, decided: list[DecisionData]) -> ModuleData:
    """The module as its keeper sees it now."""
    machine, config = keeper.machine, keeper.config
    state, readiness = keeper.standing
    checks, seen = keeper.checks, keeper.checks.seen()
    if keeper.serving is False and checks.awaits_answer():  # None: a new farmd has adopted a running application.
        readiness = Readiness.TRANSIENT
    missing = keeper.waits_for
    return ModuleData(
        name=config.name,
        mode=config.mode,
        state=state,
        readiness=readiness,
        since=keeper.since,
        wanted=machine.wanted,
        serving=bool(keeper.serving),
        waits_for=missing.why,
        way_out=missing.way_out,
        trouble=machine.trouble or keeper.unconfigured,
        fails=bool(machine.rests_for),
        restarts=machine.loops.count(time.monotonic()),
        services=list(config.services),
        vips=[str(vip) for vip in config.vips],
        checks=[
            CheckData(
                resource=name,
                state=state,
                text=seen.get(name, "set by a script"),
                took_ms=checks.took_ms(name),
                untried=name in checks.untried.resources,
            )
            for name, state in sorted(checks.states().items())
        ],
        decisions=decided,
        paused=keeper.is_paused,
        at_boot=keeper.at_boot,
        takeover="manual" if config.pair and not config.pair.by_itself else "auto",
    )
