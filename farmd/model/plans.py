# SPDX-License-Identifier: Apache-2.0
"""What a change would do, and what a person has agreed to. `farmd.base.findings.consent` compares the two."""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Protocol

DATA_SET_ASIDE = "data-set-aside"
"""The code of the risk that a mirror replaces data on its standby which may be the better ones."""


class Needs(StrEnum):
    """The consent that a risk needs."""

    NOTHING = "nothing"
    """The order itself asks for it, as `--force` does."""
    YES = "yes"
    CODE = "code"
    """Data may be lost, or there may be a second primary. Only the risk's own code covers it."""


@dataclass(frozen=True, slots=True)
class PlanStep:
    """One thing that a change will do. Programs go by its `code` and `node`, never by its `text`."""

    code: str
    text: str
    node: str = ""


@dataclass(frozen=True, slots=True)
class Risk:
    """What a change may cost."""

    code: str
    text: str
    needs: Needs = Needs.YES


@dataclass(frozen=True, slots=True)
class ChangePlan:
    """The steps and the risks of one change. Making it changes nothing."""

    what: str
    """The change as a command to a person, such as "Drain node2"."""
    steps: tuple[PlanStep, ...]
    risks: tuple[Risk, ...] = ()
    details: str = ""
    """Lines that are shown as they are, such as a difference."""
    basis: str = ""
    """Whatever else makes the plan stale when it changes, such as a revision's number. Never a secret."""
    ident: str = ""
    """Made from the other fields. The texts of steps and risks stay out, because they may hold counts that vary."""

    def __post_init__(self) -> None:
        if not self.ident:
            from hashlib import sha256  # Everyday commands import this file, and make no plan.

            steps = [(step.code, step.node) for step in self.steps]
            risks = [(risk.code, str(risk.needs)) for risk in self.risks]
            essence = ascii((self.what, steps, risks, self.details, self.basis))
            object.__setattr__(self, "ident", sha256(essence.encode()).hexdigest()[:16])


@dataclass(frozen=True, slots=True)
class Consent:
    """What a person has agreed to. Its fields may stand in the body of each request for a change."""

    yes: bool = False
    accept: tuple[str, ...] = ()
    """The codes of risks."""
    plan: str = ""
    """The `ident` of the plan that the person has seen, if any. Another plan is then refused."""

    def lacks_yes(self, plan: ChangePlan) -> bool:
        """Return whether `plan` has a risk that needs a yes, and none is given."""
        return not self.yes and any(risk.needs is Needs.YES for risk in plan.risks)

    def lacking_codes(self, plan: ChangePlan) -> list[str]:
        """Return the codes that the risks of `plan` need, and that are not accepted."""
        codes = [risk.code for risk in plan.risks if risk.needs is Needs.CODE and risk.code not in self.accept]
        return list(dict.fromkeys(codes))

    @property
    def is_dry_run(self) -> bool:
        """False: with this and `consent_to`, consent that is given beforehand is a `Consenter`."""
        return False

    def consent_to(self, plan: ChangePlan) -> Consent:
        """Return this consent for `plan`."""
        return replace(self, plan=self.plan or plan.ident)


class Consenter(Protocol):
    """Whoever answers a plan: the person at farmctl, or the consent with which an operation has begun."""

    @property
    def is_dry_run(self) -> bool:
        """Whether plans are only shown. `consent_to` then never returns."""

    def consent_to(self, plan: ChangePlan) -> Consent:
        """Return the consent to `plan`, which may be too little. Raises if the change is not to be made."""
