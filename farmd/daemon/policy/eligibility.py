# SPDX-License-Identifier: Apache-2.0
"""Decides from a group's conditions whether this node may serve it. Pure."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import NamedTuple

from farmd.base.findings.catalogue.modules import CONDITION_UNKNOWN
from farmd.base.findings.finding import Finding
from farmd.model.cluster.unavailability import Unavailability

MODULE = "module"
"""The condition that a module's placement reports."""


class ConditionState(StrEnum):
    """Whether a condition holds."""

    MET = "met"
    UNMET = "unmet"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class Condition:
    """What one feature says about one group on this node."""

    state: ConditionState
    finding: Finding | None = None
    is_planned: bool = False
    """Nothing has failed, so the node's next hold-down does not grow."""


MET = Condition(ConditionState.MET)


def unmet(finding: Finding, *, is_planned: bool = False) -> Condition:
    """Return a condition that makes its group unavailable on this node, for the reason `finding`.

    `is_planned` says that nothing has failed, so the node's next hold-down does not grow.
    """
    return Condition(ConditionState.UNMET, finding, is_planned)


def unknown(cause: str) -> Condition:
    """Return a condition whose state is unknown because of `cause`. It moves no clients, neither away nor back."""
    return Condition(ConditionState.UNKNOWN, CONDITION_UNKNOWN(cause=cause))


class HealthChange(NamedTuple):
    """A change of a group's health flag that the engine has to be told."""

    is_eligible: bool
    is_planned: bool = False


def is_last_resort(conditions: Mapping[str, Condition], tolerated: Collection[str], *, is_barred: bool) -> bool:
    """Return whether this node should serve a group only if no other node can.

    That is so if some of the group's `conditions` are unmet, and all of those are named in `tolerated`. `is_barred`
    says that so far the node is not even a last resort; while a condition is unknown, that stays so.
    """
    against = [name for name, condition in conditions.items() if condition.state is ConditionState.UNMET]
    is_unsure = is_barred and any(condition.state is ConditionState.UNKNOWN for condition in conditions.values())
    return bool(against) and all(name in tolerated for name in against) and not is_unsure


def decide(
    conditions: Collection[Condition], reported: Unavailability, *, is_regraded: bool = False
) -> HealthChange | None:
    """Return how a group's health flag in the engine must change for its `conditions`; None if it need not.

    `reported` is the group's state as the engine has it now.

    Any unmet condition makes the group unavailable. Otherwise an unknown one leaves it as it is. UNATTENDED hides the
    engine's flag, so then the engine is told in either case. `is_regraded` says that `is_last_resort` has changed.
    """
    if against := [condition for condition in conditions if condition.state is ConditionState.UNMET]:
        is_known = reported is Unavailability.NOT_WELL and not is_regraded
        return None if is_known else HealthChange(False, any(condition.is_planned for condition in against))
    return (
        HealthChange(True)
        if reported >= Unavailability.NOT_WELL and all(condition == MET for condition in conditions)
        else None
    )
