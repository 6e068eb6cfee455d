# SPDX-License-Identifier: Apache-2.0
"""How an operation reaches the nodes: through the socket of the local farmd."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Self

from farmd.control.operations import clock

if TYPE_CHECKING:
    from farmd.client import Client
    from farmd.model.plans import ChangePlan, Consent, Consenter

DEFAULT_TIMEOUT_S = 5.0
_FRESH_S = 0.2


class _PlanTaken(Exception):
    def __init__(self, plan: ChangePlan) -> None:
        self.plan = plan


class _PlanTaker:
    is_dry_run = True

    def consent_to(self, plan: ChangePlan) -> Consent:
        raise _PlanTaken(plan)


@dataclass(frozen=True, slots=True)
class Clients:
    """A factory of API clients for one node, reached through the local farmd's socket."""

    socket: Path
    node: str | None = None
    """The node that is to answer, if not the farmd behind `socket`."""
    timeout_s: float = DEFAULT_TIMEOUT_S
    consenter: Consenter | None = None
    """Answers the plans of changes. Without one, a change that needs consent is refused."""

    def client(self) -> Client:
        """Return an API client for this socket, node and timeout."""
        from farmd.client import Client

        return Client(self.socket, self.timeout_s, self.node, consenter=self.consenter)

    def agree(self, make_plan: Callable[[], ChangePlan]) -> Consent:
        """Get consent for a change that runs in this process, and return it. Call this before the first step.

        `make_plan` makes all checks. It is called again if a person was asked, who may have taken long. Raises
        Refused without enough consent, and does not return in a dry run.
        """
        from farmd.base.findings.consent import require_consent
        from farmd.model.plans import Consent

        plan, began_s = make_plan(), clock.now_s()
        consent = Consent() if self.consenter is None else self.consenter.consent_to(plan)
        require_consent(make_plan() if clock.now_s() - began_s > _FRESH_S else plan, consent)
        return consent

    @property
    def is_dry_run(self) -> bool:
        """Whether changes are only planned."""
        return self.consenter is not None and self.consenter.is_dry_run

    def plan_of(self, ask: Callable[[Client], object]) -> ChangePlan:
        """Return the plan of the change that `ask` requests of a client, which is not made. Raises its refusal."""
        try:
            ask(replace(self, consenter=_PlanTaker()).client())
        except _PlanTaken as taken:
            return taken.plan
        raise AssertionError("the request is no change")

    def on(self, node: str | None) -> Self:
        """Return a copy whose clients address `node`; None is the local node."""
        return replace(self, node=node)

    def patient(self, timeout_s: float) -> Self:
        """Return a copy whose clients have a timeout of at least `timeout_s`."""
        return replace(self, timeout_s=max(self.timeout_s, timeout_s))
