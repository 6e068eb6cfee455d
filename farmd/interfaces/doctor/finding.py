# SPDX-License-Identifier: Apache-2.0
"""The doctor's results: one diagnosis for each check of each object."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import StrEnum

from farmd.base.errors import FarmError
from farmd.base.findings import finding as catalogue
from farmd.model.answers import ProblemData


class Level(StrEnum):
    """The severity of a diagnosis."""

    OK = "ok"
    WARN = "warn"
    """Works, but worse than it could, or only under a condition that the text names."""
    FAIL = "fail"
    """The farm does not work, or is not safe, until this is fixed."""


@dataclass(frozen=True, slots=True)
class Diagnosis:
    """The result of one check. `check` is its name, which stays the same over releases.

    `text` says what was found, and `fix` what to do, in one sentence; "" if there is nothing to do.
    """

    check: str
    level: Level
    text: str
    fix: str = ""
    code: str = field(default="", compare=False)
    """The code in the catalogue of findings; "" if all is well."""
    runbook: str = field(default="", compare=False)


def ok(check: str, text: str) -> Diagnosis:
    """Return the diagnosis that `check` has passed, with the explanation `text`."""
    return Diagnosis(check, Level.OK, text)


def of_finding(check: str, what: catalogue.Finding) -> Diagnosis:
    """Return the diagnosis that `check` has ended in the finding `what`, as a warning or failure by its severity."""
    return of_problem(check, what.as_problem())


def of_problem(check: str, problem: ProblemData) -> Diagnosis:
    """Convert a `problem` from a status to a diagnosis of `check`, as a warning or failure by its severity."""
    level = Level.WARN if problem["severity"] == catalogue.Severity.WARNING else Level.FAIL
    return Diagnosis(
        check, level, problem["text"], problem["next_step"], problem.get("code", ""), problem.get("runbook", "")
    )


def of_error(check: str, error: FarmError) -> Diagnosis:
    """Return the failed diagnosis for a `check` that could not be carried out because of `error`."""
    return Diagnosis(check, Level.FAIL, f"{error.subject}: {error.cause}", error.next_step, error.finding or "")


def worst(findings: Iterable[Diagnosis]) -> Level:
    """Return the worst level among `findings`; OK if there are none."""
    return max((finding.level for finding in findings), key=list(Level).index, default=Level.OK)
