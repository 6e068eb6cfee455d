# SPDX-License-Identifier: Apache-2.0
"""Gives a subject to the problems of releases up to 8c51dd8b, which send none."""

from __future__ import annotations

from typing import TYPE_CHECKING

from farmd.findings.catalogue import kinds_by_code
from farmd.findings.finding import Finding, Subject

if TYPE_CHECKING:
    from farmd.model.answers import ProblemData


def subject_of(problem: ProblemData) -> Subject:
    """Return the nodes, services and resource that `problem` is about, derived from its values if it has no subject."""
    if sent := problem.get("subject"):
        return Subject(tuple(sent["nodes"]), tuple(sent["services"]), sent["resource"])
    if "values" in problem and (kinds := kinds_by_code().get(problem["code"])):
        return Finding(kinds[0], problem["values"]).subject
    return Subject((problem["node"],) if "node" in problem else (), (problem["module"],) if "module" in problem else ())
