# SPDX-License-Identifier: Apache-2.0
"""A recovery as a change: its plan with the codes of its risks, and what their acceptance means for each command."""

from __future__ import annotations

from collections.abc import Collection

from farmd.control.operations.recover.plan import RecoveryAction, RecoveryPlan, RecoveryVerb
from farmd.control.operations.recover.report import action_text, loss_text
from farmd.model.mirror.arbiter import NEWER_REPLICA, SECOND_PRIMARY
from farmd.model.plans import ChangePlan, Consent, Needs, PlanStep, Risk

_OVERRULES = Risk("recovery", "farmd has not done this by itself, because it needs your decision")


def off_code(node: str) -> str:
    """Return the code with which a person says that `node` is switched off."""
    return f"off:{node}"


def loss_code(module: str) -> str:
    """Return the code with which a person accepts the loss that the plan names for `module`."""
    return f"loss:{module}"


def change_plan(plan: RecoveryPlan) -> ChangePlan:
    """Return the recovery `plan` in the form in which it gets consent."""
    steps = tuple(PlanStep(action.verb, action_text(action), action.node) for action in plan.actions)
    risks = [
        Risk(off_code(node), f"{node} must be switched off. If it runs, both sides may serve and write", Needs.CODE)
        for node in plan.must_be_off
    ]
    risks += [
        Risk(loss_code(loss.module), f"{loss.module} loses {loss_text(loss)}", Needs.CODE) for loss in plan.losses
    ]
    risks += [_OVERRULES] if steps else []
    basis = [f"{action.module} {action.accept}" for action in plan.actions]
    basis += [f"{loss.kind} {loss.kept}" for loss in plan.losses]
    return ChangePlan("Recover from the outage", steps, tuple(risks), basis=", ".join(basis))


def is_part_of(plan: RecoveryPlan, agreed: Collection[RecoveryPlan]) -> bool:
    """Return whether each action, loss and switched-off node of `plan` is in one of the plans `agreed`."""
    known = {part for other in agreed for part in (*other.actions, *other.losses, *other.must_be_off)}
    return known >= {*plan.actions, *plan.losses, *plan.must_be_off}


def consent_for(action: RecoveryAction, plan: RecoveryPlan, pair_nodes: Collection[str]) -> Consent:
    """Return the consent to the command of `action`, once a person has agreed to its `plan`.

    `pair_nodes` have the replicas of the action's module.
    """
    codes = [action.accept] if action.accept else []
    if action.verb is RecoveryVerb.ALONE and plan.must_be_off:
        codes.append(SECOND_PRIMARY)
    if action.verb is RecoveryVerb.PROMOTE and any(node in plan.must_be_off for node in pair_nodes):
        codes.append(SECOND_PRIMARY)
    if action.verb is RecoveryVerb.GIVE_UP and any(loss.module == action.module for loss in plan.losses):
        codes.append(NEWER_REPLICA)
    return Consent(yes=True, accept=tuple(codes))
