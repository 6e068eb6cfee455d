# SPDX-License-Identifier: Apache-2.0
"""Finds out what a person must accept to promote a replica, by asking its agent what it would refuse."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass, replace

from farmd.base.errors import FarmError, remedy_of
from farmd.base.findings.catalogue.api import NOT_A_LOSS
from farmd.base.findings.catalogue.roles import PEER_MAY_BE_PRIMARY, PEER_STAYS_PRIMARY
from farmd.mirror.connection.agent_calls import VerbOptions
from farmd.model.mirror.agent_status import AgentStatus
from farmd.model.mirror.arbiter import SECOND_PRIMARY
from farmd.model.plans import ChangePlan, Needs, PlanStep, Risk

_LOSSES = {
    "first": "This node's files become the mirror's first content",
    "stale": "Whatever only the other replica has is lost",
    "inconsistent": "The files here may be a mixture of old and new, and whatever only the other replica has is lost",
}
"""The codes of what a promotion may lose, the mildest first."""
_REPLACES_FILES = Risk("files-replaced", "The other node's files are replaced. On the wrong node that loses the data")
_MAY_BE_EMPTY = Risk("empty-replica", "Even an empty replica replaces the other node's files", Needs.NOTHING)


@dataclass(frozen=True, slots=True)
class Promotion:
    """The options with which the agent would carry a promotion out, and what they cost."""

    options: VerbOptions
    risks: tuple[Risk, ...]

    def plan(self, name: str, node: str, *more: PlanStep) -> ChangePlan:
        """Return the plan to make `node` the primary of the mirror `name`, with `more` steps after the mount."""
        steps = (
            PlanStep("promote", f"{node} becomes primary, and mounts its replica", node),
            *more,
            PlanStep("resync", "The other replica is made equal to this one when they are connected"),
        )
        return ChangePlan(f"Make {node} the primary of {name}", steps, self.risks)


def named_loss(accept: Collection[str]) -> str | None:
    """Return the gravest loss among the codes `accept`. Raises BadRequest for a code that no promotion has."""
    for code in accept:
        if code not in (*_LOSSES, SECOND_PRIMARY, "nothing"):
            raise NOT_A_LOSS.error(word=repr(code), known=", ".join((*_LOSSES, SECOND_PRIMARY)))
    return next((loss for loss in reversed(_LOSSES) if loss in accept), None)


async def weigh_promotion(check: Callable[[VerbOptions], Awaitable[object]], options: VerbOptions) -> Promotion:
    """Return the mildest promotion with at least `options` that passes `check`. Raises what nobody can accept.

    A loss that the person has named is the least, because it also chooses: `inconsistent` restores no snapshot.
    """
    reasons = dict(_LOSSES)
    while True:
        try:
            await check(options)
            break
        except FarmError as refusal:
            if refusal.accept == SECOND_PRIMARY and not options.is_peer_off:
                options = replace(options, is_peer_off=True)
            elif _gravity(refusal.accept) > _gravity(options.accept):
                options = replace(options, accept=refusal.accept)
            else:
                raise
            reasons[refusal.accept] = f"{refusal.cause}. {remedy_of(refusal)}"
    risks = [Risk(code, reasons[code], Needs.CODE) for code in (options.accept, SECOND_PRIMARY) if code in reasons]
    risks += [_REPLACES_FILES] if options.accept == "first" else []
    risks += [_MAY_BE_EMPTY] if options.force and options.accept else []
    return Promotion(options, tuple(risks))


def _gravity(loss: str | None) -> int:
    return list(_LOSSES).index(loss) if loss in _LOSSES else -1


def check_by_status(status: AgentStatus, verb: str, options: VerbOptions) -> bool:
    """Stand in for `CheckVerb`, which an agent of release 7227c079 lacks. Nor does it refuse a second primary."""
    is_unguarded = verb == "promote" and status["arbiter"] == "operator" and not options.is_peer_off
    if is_unguarded and status["role"] != "primary":
        peer, name = status.get("peer", {}), f"node {3 - status['node']}"
        if not peer.get("connected") or peer.get("primary") is None:
            raise PEER_MAY_BE_PRIMARY.error(peer=name, accept=SECOND_PRIMARY)
        if peer["primary"] and status.get("split"):
            raise PEER_STAYS_PRIMARY.error(peer=name, accept=SECOND_PRIMARY)
    return bool(options.give_up) and status.get("newer") == "this"
