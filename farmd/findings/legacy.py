# SPDX-License-Identifier: Apache-2.0
"""Recognizes the sentences of peers, engines and agents of the first release, which send no codes.

No other code may read a sentence. This file can go when that release can no longer be upgraded from.
"""

from __future__ import annotations

from farmd.base.errors import FarmError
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
    """A warning of an engine."""
    cause, _, remedy = sentence.partition(". ")
    return ENGINE_WARNING(cause=cause, remedy=remedy)


def advises_promotion(why: str) -> bool:
    """Whether an agent says that nobody is primary, and that only a promotion is missing."""
    return why.startswith(("nobody is primary; promote", "nobody is primary; do what"))
