# SPDX-License-Identifier: Apache-2.0
"""The end of a `module add` for a stack or a guest: says whether the standby has proved that it can run the module."""

from __future__ import annotations

from typing import TYPE_CHECKING

from farmd.base.findings.trials import failure_of
from farmd.base.terminal import printable
from farmd.control.operations.clients import Clients
from farmd.control.operations.operator import Operator
from farmd.control.operations.progress import Progress, Steps, wait

if TYPE_CHECKING:
    from farmd.model.answers import TrialData

_WITHIN_S = 180.0
"""The first copy of a large mirror takes hours, and nobody should sit through that."""


def prove_standby(cluster: Clients, name: str, operator: Operator) -> Steps[None]:
    """Wait a while for the first drill of the new module `name`, whose primary is this node, and tell its result.

    If a drill cannot tell, offer a switchover there and back. The module stays in any case.
    """
    standby = cluster.client().module(name).data["peer"]
    trial: TrialData | None = None

    def has_result() -> bool:
        nonlocal trial
        trial = cluster.on(standby).client().module(name).data.get("trial")
        return trial is not None and bool(trial["at"] or trial.get("impossible") or not trial.get("automatic"))

    def why() -> str:
        return ": it runs" if trial and trial["running"] else ": it begins when the replica is complete"

    yield Progress("drill", f"{standby} tries {name} on a clone of its replica. Ctrl-C ends only the wait", standby)
    yield from wait(has_result, _WITHIN_S, what=f"the drill on {standby}", why=why, every_s=1.0)
    if trial is None or not (trial["at"] or trial.get("impossible")):
        text = f"{standby} has not passed a drill yet, so {name} is not known to start there"
        yield Progress("drill-outstanding", f"{text}. `farmctl status {name}` will tell", standby, kind="warning")
    elif failure := failure_of(trial):
        text = f"{name} is not protected, because it has failed its drill on {standby}: {failure}"
        step = "Fix that. farmd tries again by itself"
        yield Progress("drill-failed", printable(f"{text}. {step}"), standby, kind="warning")
    elif trial["good"] and not trial.get("impossible"):
        yield Progress("drill-passed", printable(f"{standby} has passed its drill: {trial['text']}"), standby)
    else:
        text = f"{name} was never tried on {standby}: {trial.get('impossible') or trial['text']}"
        yield Progress("never-tried", printable(text), standby, kind="warning")
        if not operator.offer_switchover(name, standby):
            text = f"`farmctl module drill {name}` switches it to {standby} and back, which interrupts it twice"
            yield Progress("switchover-offered", text, standby, kind="remark")
