# SPDX-License-Identifier: Apache-2.0
"""The one check of consent, which each change passes just before it runs."""

from __future__ import annotations

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.consent import CONSENT_NEEDED, PLAN_STALE, RISK_NOT_ACCEPTED
from farmd.base.net.codec import from_json, to_json
from farmd.model.plans import ChangePlan, Consent, Needs


def require_consent(plan: ChangePlan, consent: Consent) -> None:
    """Raise Refused unless `consent` covers every risk of `plan`, and was not given to another plan."""
    codes, lacks_yes = consent.lacking_codes(plan), consent.lacks_yes(plan)
    if consent.plan not in ("", plan.ident):
        error = PLAN_STALE.error(what=plan.what)
    elif codes or lacks_yes:
        uncovered = [risk for risk in plan.risks if risk.code in codes or (lacks_yes and risk.needs is Needs.YES)]
        options = [f"--accept {code}" for code in codes] + ["--yes"] * lacks_yes
        kind = RISK_NOT_ACCEPTED if codes else CONSENT_NEEDED
        error = kind.error(what=plan.what, risks=". ".join(risk.text for risk in uncovered), options=" ".join(options))
        error.accept = codes[0] if codes else ""
    else:
        return
    error.values = {**error.values, "plan": to_json(plan)}
    raise error


def unanswered_plan(error: FarmError) -> ChangePlan | None:
    """Return the plan for which `error` asks for consent; None if it is another error."""
    is_question = CONSENT_NEEDED.matches(error) or RISK_NOT_ACCEPTED.matches(error)
    return from_json(ChangePlan, error.values["plan"]) if is_question else None
