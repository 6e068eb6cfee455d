# SPDX-License-Identifier: Apache-2.0
"""Decides whether, when and where a mirror gets a new standby. Pure.

The primary decides, because only it knows that its replica counts. docs/design/spare.md has the reasons for the rules.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum, auto

from farmd.model.answers import TrialData
from farmd.model.mirror.agent_status import AgentStatus
from farmd.model.mirror.generation import Cause
from farmd.model.new_standby import StandbyOrder

_FIRST_PAUSE_S, _LONGEST_PAUSE_S = 60.0, 3600.0
_MOST_TRIED = 70
"""More than there can be nodes. Older entries are repetitions, and the pause is at its longest by then."""


class Proof(Enum):
    """What is known of a standby that farmd has chosen."""

    UNKNOWN = auto()
    PASSED = auto()
    OUTSTANDING = auto()
    """Its copy or its drill has not ended, or has said nothing against the node."""
    FAILED = auto()


class Hold(Enum):
    """Why nothing begins although a mirror needs it."""

    OFF = auto()
    DOUBT = auto()
    STOPPED = auto()
    LAYOUT = auto()
    PACKAGE = auto()
    DRAIN = auto()
    NO_SPARE = auto()


@dataclass(frozen=True, slots=True)
class FailedAttempt:
    """The mirror's latest operation, which has run and failed."""

    order: StandbyOrder
    ago_s: float
    is_aborted: bool = False


@dataclass(frozen=True, slots=True)
class MirrorFacts:
    """What one of its two nodes knows of a mirror module."""

    module: str
    standby: str
    replica: AgentStatus
    heal_after_s: float | None
    gone_s: float | None = None
    """For how long `standby` has been gone; None if it is not, or this node has no quorum."""
    drained: Sequence[str] = ()
    runs: bool = True
    is_layout_due: bool = False
    is_package: bool = False
    failed: FailedAttempt | None = None
    proof: Proof = Proof.UNKNOWN

    @property
    def has_lost_standby(self) -> bool:
        """Whether this node is the primary, and neither the cluster nor its mirror hears the standby."""
        is_connected = self.replica.get("peer", {}).get("connected")
        return self.replica["role"] == "primary" and self.gone_s is not None and not is_connected

    @property
    def has_unproven_standby(self) -> bool:
        """Whether this node is the primary, and its standby answers but has never passed a drill."""
        return self.replica["role"] == "primary" and self.proof in (Proof.OUTSTANDING, Proof.FAILED)

    @property
    def earlier(self) -> FailedAttempt | None:
        """The failed attempt, if it was made for the loss that still lasts."""
        failed = self.failed
        if failed is None:
            return None
        if self.has_lost_standby:
            return failed if self.standby in (failed.order.standby, failed.order.node) else None
        # After an abort the mirror copies on, and the person does not want the cluster's lock taken again.
        is_unfinished = self.has_unproven_standby and not failed.is_aborted
        return failed if is_unfinished and self.standby in (failed.order.node, *failed.order.tried) else None

    @property
    def needs_standby(self) -> bool:
        """Whether there is something to decide."""
        return self.has_lost_standby or self.earlier is not None


@dataclass(frozen=True, slots=True)
class Decision:
    """The `order` to begin in `wait_s`, unless there is a `hold`. Without a spare there is no order."""

    order: StandbyOrder | None
    wait_s: float = 0.0
    hold: Hold | None = None

    @property
    def is_due(self) -> bool:
        """Whether the order is to begin now."""
        return self.hold is None and self.wait_s <= 0


def decide(facts: MirrorFacts, fit: Sequence[str]) -> Decision:
    """Decide for a mirror that `needs_standby`. `fit` are the nodes that could take the replica, the best first."""
    earlier = facts.earlier
    tried = _tried_with(earlier.order) if earlier else []
    untried = [node for node in fit if node not in tried]
    if facts.has_lost_standby:
        choices = untried or sorted(fit, key=tried.count)
    elif facts.proof is Proof.FAILED:
        # Never back to a node that has failed: each move there would set another copy aside.
        choices = [*untried, facts.standby]
    else:
        choices = [facts.standby]
    if not choices:
        return Decision(None, hold=Hold.NO_SPARE)
    order = StandbyOrder(facts.module, choices[0], facts.standby, tried)
    wait_s = _left_of_wait_s(facts)
    if earlier:
        wait_s = max(wait_s, _pause_s(facts, len(tried)) - earlier.ago_s)
    return Decision(order, wait_s, hold_of(facts))


def is_still_wanted(facts: MirrorFacts, order: StandbyOrder) -> bool:
    """Return whether the reason for `order` holds, now that it is about to run. See `hold_of` for what forbids it."""
    if order.standby != facts.standby:
        return False
    if facts.has_lost_standby:
        return order.node != facts.standby and _left_of_wait_s(facts) <= 0
    if not facts.has_unproven_standby or facts.standby not in order.tried:
        return False
    return order.node == facts.standby or facts.proof is Proof.FAILED


def hold_of(facts: MirrorFacts) -> Hold | None:
    """Return what forbids any automatic change of the mirror now."""
    holds = {
        Hold.DOUBT: not _has_every_commit(facts),
        Hold.STOPPED: not facts.runs,
        Hold.PACKAGE: facts.is_package,
        Hold.LAYOUT: facts.is_layout_due,
        Hold.OFF: facts.heal_after_s is None,
        Hold.DRAIN: bool(facts.drained),
    }
    return next((hold for hold, applies in holds.items() if applies), None)


def proof_of(trial: TrialData, replica: AgentStatus) -> Proof:
    """Judge a standby by its drills, and by the status of its `replica`."""
    if trial.get("passed_at") or trial.get("has_served") or trial.get("lacks_data"):
        return Proof.PASSED
    if trial.get("impossible") and replica["in_sync"]:
        return Proof.PASSED
    is_cut_off = not replica.get("peer", {}).get("connected")
    if trial.get("failure") or replica.get("has_disk_trouble") or is_cut_off:
        return Proof.FAILED
    return Proof.OUTSTANDING


def _has_every_commit(facts: MirrorFacts) -> bool:
    replica = facts.replica
    if replica.get("split") or replica.get("resync_halted") or replica.get("disk_hangs"):
        return False
    if not facts.has_lost_standby:
        return True
    # The gate opens to ALONE only when the register denies the other replica's promotion.
    is_granted = replica.get("gate") == "alone" and replica.get("arbiter") != "operator"
    was_forced = any(entry["cause"] == Cause.FORCED for entry in replica.get("history", [])[-1:])
    return is_granted and not was_forced


def _left_of_wait_s(facts: MirrorFacts) -> float:
    if not facts.has_lost_standby:
        return 0.0
    return (facts.heal_after_s or 0.0) - (facts.gone_s or 0.0)


def _pause_s(facts: MirrorFacts, failures: int) -> float:
    first_s = min(_FIRST_PAUSE_S, facts.heal_after_s or _FIRST_PAUSE_S)
    return min(first_s * 2.0 ** (failures - 1), _LONGEST_PAUSE_S)


def _tried_with(failed: StandbyOrder) -> list[str]:
    is_superfluous = len(failed.tried) >= _MOST_TRIED and failed.node in failed.tried
    return failed.tried if is_superfluous else [*failed.tried, failed.node]
