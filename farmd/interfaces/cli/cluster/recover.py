# SPDX-License-Identifier: Apache-2.0
"""`farmctl recover`: its options and questions. `farmd.control.operations.recover` does the work."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Annotated

import typer

from farmd.base.findings.catalogue.recovery import KEEP_MALFORMED, OPTIONS_CONTRADICT
from farmd.control.operations.recover.consent import loss_code, off_code
from farmd.control.operations.recover.plan import RecoveryChoices
from farmd.control.operations.recover.steps import Recovery
from farmd.interfaces.cli.consent import TerminalConsenter, plan_text
from farmd.interfaces.cli.output import print_note, say
from farmd.interfaces.cli.session import Session, verb
from farmd.model.plans import ChangePlan, Consent

Names = list[str] | None


@dataclass(slots=True)
class _EachPlanConsenter(TerminalConsenter):
    """Asks anew for each plan, because a recovery plans again as the cluster changes. Only a node stays off."""

    def consent_to(self, plan: ChangePlan) -> Consent:
        """Get consent to `plan`, and forget the answers about its steps and losses."""
        before = self.given
        consent = TerminalConsenter.consent_to(self, plan)
        off = [code for code in consent.accept if code.startswith(off_code(""))]
        self.given = replace(before, accept=(*before.accept, *off))
        return consent


@verb()
def recover(
    session: Session,
    off: Annotated[Names, typer.Option("--off", metavar="NODE", help="Confirm that NODE is switched off")] = None,
    accept_loss: Annotated[
        Names, typer.Option("--accept-loss", metavar="MODULE", help="Accept the loss that the plan names for MODULE")
    ] = None,
    keep: Annotated[
        Names, typer.Option("--keep", metavar="MODULE=NODE", help="The files on NODE count, as after a split brain")
    ] = None,
    restore: Annotated[
        Names, typer.Option("--restore", metavar="MODULE", help="Mount its directories for a backup; do not start it")
    ] = None,
    restored: Annotated[
        Names, typer.Option("--restored", metavar="MODULE", help="Its data are in place: start MODULE, and its backups")
    ] = None,
    wait: float = 300,
) -> None:
    """End an outage that waits for your decision.

    It looks at the nodes, voters and replicas that are left, says what it would do and what would be lost, and asks.
    Then it acts, waits until clients are served, and says how to get redundancy back. It handles a lost quorum, voters
    that have lost their records, a stale or half-synced replica, a split brain, and a restore without a primary.

    Run it on any node that is up. It changes nothing in a cluster that is healthy or mends itself. If it is
    interrupted, run it again. Options that name a node or a module can be repeated.
    """
    choices = RecoveryChoices(_parse_keep_options(keep or ()), restore or (), restored or ())
    person = session.consenter
    assert isinstance(person, TerminalConsenter)
    codes = (*person.given.accept, *map(off_code, off or ()), *map(loss_code, accept_loss or ()))
    may_ask = sys.stdin.isatty() and not (person.given.yes or session.json)
    consenter = _EachPlanConsenter(replace(person.given, accept=codes), person.is_dry_run, session.json, may_ask)
    operation = Recovery(replace(session, consenter=consenter), choices, _ask_for_node if may_ask else None)
    operation.check_named(off or (), accept_loss or ())
    if not person.is_dry_run:
        session.follow(operation.carry_out(wait))
        return
    plan = session.follow(operation.preview())
    if not session.json:  # The JSON answer has the plan, and what it rests on.
        say(plan_text(plan))


def _parse_keep_options(words: Sequence[str]) -> dict[str, str]:
    """Parse the `--keep MODULE=NODE` values into the node of each module. Raise FarmError if they conflict."""
    kept: dict[str, str] = {}
    for word in words:
        module, _, node = word.partition("=")
        if not (module and node):
            raise KEEP_MALFORMED.error(word=repr(word))
        if kept.setdefault(module, node) != node:
            raise OPTIONS_CONTRADICT.error(options=[f"--keep {module}={kept[module]}", f"--keep {word}"])
    return kept


def _ask_for_node(question: str, nodes: Sequence[str]) -> str:
    """Ask `question` until the user names one of `nodes`, and return that name; "" if the user presses only Enter."""
    while True:
        answer = str(typer.prompt(f"{question} ({', '.join(nodes)})", "", show_default=False, err=True)).strip()
        if answer in (*nodes, ""):
            return answer
        print_note("Type the name of a node, or only Enter to decide later.")
