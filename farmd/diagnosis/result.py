# SPDX-License-Identifier: Apache-2.0
"""The diagnosis of a cluster, as all its readers get it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields
from typing import TYPE_CHECKING

from farmd.findings import causes as ranked
from farmd.findings.finding import Severity, Subject
from farmd.findings.service_table import ServiceRow, service_table
from farmd.findings.verdict import HealthVerdict, verdict

if TYPE_CHECKING:
    from farmd.model.answers import FarmStatus, ProblemData


@dataclass(frozen=True, slots=True)
class ProblemCause(ranked.RootCause):
    """A problem that no other problem explains. It has `code`, `impact`, `nodes`, `services` and `problem`, too."""

    consequences: Sequence[ProblemData] = ()
    """The problems that only follow from it."""

    @property
    def subject(self) -> Subject:
        """What it is about."""
        return Subject(self.nodes, self.services)

    @property
    def identity(self) -> tuple[str, Subject]:
        """Equal for as long as it is the same fault, whatever its text says."""
        return self.code, self.subject

    @property
    def severity(self) -> Severity:
        """An error or a warning."""
        return Severity(self.problem["severity"])

    @property
    def text(self) -> str:
        """What is wrong."""
        return self.problem["text"]

    @property
    def remedy(self) -> str:
        """What to do."""
        return self.problem["next_step"]


@dataclass(frozen=True, slots=True)
class ClusterDiagnosis(HealthVerdict):
    """The cluster's health (`is_healthy`, `summary`, `as_data`), its `services`, its `problems` and their `causes`."""

    causes: Sequence[ProblemCause] = ()
    """The gravest first. Each service that is down is in one with the impact `down`."""

    @property
    def rows(self) -> list[ServiceRow]:
        """Each service's state and traffic by node, with the `code` of its gravest cause."""
        return service_table(self, self.causes)


def diagnose(status: FarmStatus, others: Mapping[str, FarmStatus | str] | None = None) -> ClusterDiagnosis:
    """Judge the cluster by one node's status and those of the `others`. A text stands for a node that gave none."""
    health = verdict(status, others)
    found = ranked.root_causes(health)
    causes = [ProblemCause(cause.problem, cause.impact, cause.nodes, cause.services) for cause in found]
    return ClusterDiagnosis(**{field.name: getattr(health, field.name) for field in fields(health)}, causes=causes)
