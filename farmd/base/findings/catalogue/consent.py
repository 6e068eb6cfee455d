# SPDX-License-Identifier: Apache-2.0
"""Why a change was not made although it is possible. The value `plan` is its plan."""

from __future__ import annotations

from farmd.base.errors import NotPermitted
from farmd.base.findings.finding import refusal

CONSENT_NEEDED = refusal(
    "consent-needed",
    "{what}",
    "it needs your consent, and nothing is changed yet. {risks}",
    "To agree, add {options}",
    runbook="change-config#read-the-plan-and-agree-to-it",
)
RISK_NOT_ACCEPTED = refusal(
    "risk-not-accepted",
    "{what}",
    "it has a risk that --yes does not cover, and nothing is changed yet. {risks}",
    "To take that risk, add {options}",
    runbook="change-config#read-the-plan-and-agree-to-it",
)
PLAN_STALE = refusal(
    "plan-stale",
    "{what}",
    "the cluster has changed since you saw the plan, so nothing was done",
    "Ask for the change again, and read its new plan",
    runbook="change-config#read-the-plan-and-agree-to-it",
)
RISK_NEEDS_ADMIN = refusal(
    "risk-needs-admin",
    "{what}",
    "only an administrator may accept the risk {codes}",
    "Log in as somebody with the role admin",
    raises=NotPermitted,
)
