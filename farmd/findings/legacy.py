# SPDX-License-Identifier: Apache-2.0
"""Recognizes the sentences of peers, engines, agents and stored files of the first release, which have no codes.

No other code may read a sentence. This file can go when that release can no longer be upgraded from.
"""

from __future__ import annotations

from farmd.base.errors import FarmError, option_to
from farmd.findings.catalogue.network import ENGINE_WARNING
from farmd.findings.finding import Finding
from farmd.model.answers import ProblemData


def is_unreachable_gateway(problem: ProblemData) -> bool:
    """Whether a peer says that its gateway does not answer."""
    return "code" not in problem and "the gateway " in problem["text"] and " does not answer on " in problem["text"]


def is_unknown_field(error: FarmError) -> bool:
    """Whether a peer has refused a request because of a field that it does not know."""
    return not error.finding and error.cause == "there is no such field"


def engine_warning(sentence: str) -> Finding:
    """A warning of an engine that has no code here."""
    cause, _, remedy = sentence.partition(". ")
    return ENGINE_WARNING(cause=cause, remedy=remedy)


def advises_promotion(why: str) -> bool:
    """Whether an agent says that nobody is primary, and that only a promotion is missing."""
    return why.startswith(("nobody is primary; promote", "nobody is primary; do what"))


def departing_node(problem: ProblemData) -> str:
    """The node that a problem with `is_departure` is about."""
    if values := problem.get("values"):
        return str(values.get("node") or values["me"])
    return problem["text"].partition(" ")[0]


def remedy_of(refusal: FarmError) -> str:
    """The next step without farmctl's option `--accept`, which every release sends as a part of it."""
    return refusal.next_step.removesuffix(option_to(refusal.accept))


def has_failed_too_often(trouble: str) -> bool:
    """Whether a module's state file says that it was stopped after too many failures."""
    return trouble.startswith("stopped for good")


def is_refused_takeover(text: str) -> bool:
    """Whether an event `module.refused` without the value `verb` tells of a takeover."""
    return "cannot take over" in text
