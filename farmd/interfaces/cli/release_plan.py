# SPDX-License-Identifier: Apache-2.0
"""`farmctl deploy --dry-run`: the plan from farmd, below what only farmctl can see in the release's folder."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from farmd.control.operations.progress import Progress, Steps, run
from farmd.interfaces.cli.output import print_note
from farmd.interfaces.cli.session import Session
from farmd.model.plans import ChangePlan


def show_release_plans(session: Session, review: Steps[Sequence[ChangePlan]]) -> None:
    """Print the plans of `review` as one plan, with the review's results as its details, and end the dry run."""
    lines = []

    def keep_result(progress: Progress) -> None:
        if progress.kind != "result":
            print_note(progress.line)
        elif not progress.outcome:
            lines.append(progress.text)

    match run(review, keep_result):
        case []:
            plan = ChangePlan("Deploy the folder", ())
        case [plan]:
            pass
        case plans:
            steps = tuple(step for plan in plans for step in plan.steps)
            risks = tuple(risk for plan in plans for risk in plan.risks)
            plan = ChangePlan(". ".join(plan.what for plan in plans), steps, risks)
    session.agree(lambda: replace(plan, details="\n".join(lines)))  # It keeps the ident that farmd will check.
