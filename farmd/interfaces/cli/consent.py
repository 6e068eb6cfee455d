# SPDX-License-Identifier: Apache-2.0
"""farmctl's end of consent: prints a plan, and asks the person at the terminal."""

from __future__ import annotations

import sys
from dataclasses import dataclass, replace

import typer

from farmd.base.envelope import envelope
from farmd.base.net.codec import to_json
from farmd.base.terminal import printable, printable_line
from farmd.interfaces.cli.output import print_note, say, say_json
from farmd.model.plans import ChangePlan, Consent, Needs


class PlanShown(BaseException):
    """A dry run has printed its plan, and the command ends. No handler of errors may take it for a failure."""


@dataclass(slots=True)
class TerminalConsenter:
    """The `Consenter` of one command. What the person has agreed to also covers the command's later steps."""

    given: Consent
    is_dry_run: bool = False
    wants_json: bool = False
    may_be_asked: bool = True

    def consent_to(self, plan: ChangePlan) -> Consent:
        """Print `plan` if it needs consent, and ask for what the options lack. Raises typer.Abort on no."""
        if self.is_dry_run:
            if self.wants_json:
                say_json(envelope("ChangePlan", to_json(plan)))
            else:
                say(plan_text(plan))
            raise PlanShown
        codes = self.given.lacking_codes(plan)
        if (codes or self.given.lacks_yes(plan)) and self._is_at_terminal():
            print_note(plan_text(plan))
            self._ask(plan, codes)
        elif any(risk.needs is not Needs.NOTHING for risk in plan.risks) and not self.wants_json:
            print_note(plan_text(plan))
        return self.given.consent_to(plan)

    def _is_at_terminal(self) -> bool:
        return self.may_be_asked and sys.stdin is not None and sys.stdin.isatty()

    def _ask(self, plan: ChangePlan, codes: list[str]) -> None:
        for code in codes:
            typed = typer.prompt(f"To take the risk {code}, type its code", "", show_default=False, err=True)
            if typed.strip() != code:
                raise typer.Abort
        if not codes:
            typer.confirm(f"{printable_line(plan.what)}?", abort=True, err=True)
        self.given = replace(self.given, yes=True, accept=(*self.given.accept, *codes))


def plan_text(plan: ChangePlan) -> str:
    """Return `plan` for a terminal."""
    lines = [plan.details.rstrip("\n")] if plan.details else []
    lines.append(f"Plan: {printable_line(plan.what)}")
    lines += [f"  {number}. {printable_line(step.text)}" for number, step in enumerate(plan.steps, 1)]
    if not plan.steps:
        lines.append("  There is nothing to do")
    for risk in plan.risks:
        option = {Needs.NOTHING: "", Needs.YES: " (needs --yes)", Needs.CODE: f" (needs --accept {risk.code})"}
        lines.append(f"Risk {risk.code}{option[risk.needs]}: {printable_line(risk.text)}")
    return printable("\n".join(lines))
