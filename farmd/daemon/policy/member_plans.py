# SPDX-License-Identifier: Apache-2.0
"""The plans of the commands about one node: drain, undrain, weight and leave. `preflight` has their checks. Pure."""

from __future__ import annotations

from collections.abc import Sequence

from farmd.base.phrases import duration, listed
from farmd.cluster.engine.report import EngineReport
from farmd.config.farm.values import FarmConfig, Member
from farmd.model.answers import FarmStatus
from farmd.model.plans import ChangePlan, Needs, PlanStep, Risk
from farmd.status.diagnosis.alone import risks_of_serving_alone

_UNCHECKED = Risk("forced", "farmd does not check whether the other nodes can serve the clients", Needs.NOTHING)


def drain_plan(config: FarmConfig, report: EngineReport, target: Member, *, force: bool) -> ChangePlan:
    """Return the plan to drain the node `target`."""
    node = target.name
    steps = [PlanStep("drain", f"{node} gets no new clients. Its open connections go on", node)]
    mirrors = {module.name for module in config.modules if module.pair}
    for group in config.groups:
        is_owner = report.view is not None and report.view.weights[group.index][target.id] > 0
        if is_owner and (group.name in mirrors or group.name in config.single):
            text = f"{group.name} moves to another node if one can take it over. That may end its connections"
            steps.append(PlanStep("move", text, node))
    return ChangePlan(f"Drain {node}", tuple(steps), (_UNCHECKED,) if force else ())


def undrain_plan(node: str, *, has_left: bool) -> ChangePlan:
    """Return the plan to end the drain of `node`, which may have left the cluster."""
    steps = [PlanStep("rejoin", f"{node} joins the cluster again", node)] if has_left else []
    steps.append(PlanStep("undrain", f"{node} gets its share of the new clients", node))
    return ChangePlan(f"Undrain {node}", tuple(steps))


def alone_plan(status: FarmStatus, me: str) -> ChangePlan:
    """Return the plan to let the node `me`, which gave `status`, serve without a quorum."""
    step = PlanStep("alone", f"{me} becomes the only voter, and serves until the quorum is back", me)
    return ChangePlan(f"Let {me} serve alone", (step,), risks_of_serving_alone(status, me))


def weight_plan(node: str, weight: int, groups: Sequence[str]) -> ChangePlan:
    """Return the plan to give `node` the `weight` in these `groups`."""
    text = f"New clients of {listed(groups)} follow the new weight. Open connections stay where they are"
    return ChangePlan(f"Give {node} the weight {weight}", (PlanStep("weight", text, node),), basis=" ".join(groups))


def leave_plan(node: str, within_s: int, *, force: bool) -> ChangePlan:
    """Return the plan to take `node` out of service, after at most `within_s` for its connections."""
    steps = (
        PlanStep("drain", f"{node} gets no new clients, and its modules move to other nodes", node),
        PlanStep("leave", f"{node} leaves the cluster when its last connection ends", node),
    )
    cut = Risk("connections-cut", f"Connections that are open after {duration(within_s)} are cut", Needs.NOTHING)
    return ChangePlan(f"Take {node} out of service", steps, (cut, _UNCHECKED) if force else (cut,))
