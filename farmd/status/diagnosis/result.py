# SPDX-License-Identifier: Apache-2.0
"""The diagnosis of a cluster, and the steps that make it. The same statuses give the same one on every node."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from farmd.model.storydata import StoryData, completed_story, with_sentences
from farmd.status.diagnosis import rules
from farmd.status.diagnosis.applications import applications, jobs_modules, whole_services
from farmd.status.diagnosis.cluster import AskedCluster, ObservedFinding, read_cluster, view_of
from farmd.status.diagnosis.table import ServiceRow, service_table
from farmd.status.diagnosis.verdict import HealthJudge, ServiceState, ServiceVerdict
from farmd.status.diagnosis.wording import ProblemCause, Wording, summary

if TYPE_CHECKING:
    from farmd.model.answers import ApplicationData, FarmStatus, ProblemData
    from farmd.status.diagnosis.causes import CauseFinder


@dataclass(frozen=True, slots=True)
class ClusterDiagnosis:
    """`reasons` say why the cluster is not healthy, the gravest first. `remedy` is that of the first."""

    reasons: Sequence[ProblemData] = ()
    remedy: str = ""
    services: Sequence[ServiceVerdict] = ()
    problems: Sequence[ProblemData] = ()
    """The problems of all nodes, errors first, without those that only repeat another."""
    causes: Sequence[ProblemCause] = ()
    """The gravest first. Each service that is down is in exactly one with the impact `down`."""
    needed_voters: Sequence[str] = ()
    """The members whose failure would stop all nodes."""
    statuses: Mapping[str, FarmStatus] = field(default_factory=dict, compare=False)
    """The statuses from which the diagnosis was made, by node."""

    @property
    def is_healthy(self) -> bool:
        """Whether the cluster is healthy, that is, there are no `reasons` against it."""
        return not self.reasons

    @property
    def is_settled(self) -> bool:
        """Whether nothing is left to wait for: the cluster is healthy, apart from data risks."""
        return all(reason.get("is_data_risk") for reason in self.reasons)

    @property
    def notes(self) -> list[ProblemData]:
        """The advice of all nodes that is no problem, such as on data without a backup."""
        from farmd.status.diagnosis.notes import merged_notes  # Only those who show the notes need their sentences.

        return merged_notes(self.statuses)

    @property
    def text(self) -> str:
        """The texts of all reasons why the cluster is not healthy, joined by semicolons."""
        return "; ".join(reason["text"] for reason in self.reasons)

    @property
    def summary(self) -> str:
        """The first reasons why the cluster is not healthy, shortened to one line."""
        return summary(self.reasons)

    @property
    def view(self) -> FarmStatus:
        """The most authoritative node's status, whose members and shares count."""
        return view_of(self.statuses)

    @property
    def rows(self) -> list[ServiceRow]:
        """Each service's state and traffic by node, with the `code` of its gravest cause. An application is one."""
        return service_table(self.statuses, whole_services(self.services, self.jobs_modules), self.causes)

    @property
    def jobs_modules(self) -> dict[str, str]:
        """The application of each module that only runs its workers and timers. People see no such module."""
        return jobs_modules(self.statuses)

    @property
    def applications(self) -> list[ApplicationData]:
        """Each application with its hosts, release, workers and timers."""
        return applications(self.statuses)

    def of(self, name: str) -> ServiceVerdict:
        """Return the verdict on the service `name`. A service that no node knows is down."""
        named = (service for service in self.services if service.name == name)
        return next(named, ServiceVerdict(name, ServiceState.DOWN))

    def named(self, state: ServiceState) -> list[str]:
        """Return the names of the services in this state."""
        return [service.name for service in self.services if service.state is state]

    def updated(self, story: StoryData) -> StoryData:
        """Return the failover `story` without its sentence that the fault lasts, if it is over by now.

        The fault is over if the cluster is healthy, or the story's node serves its service again. The story then no
        longer asks for help.
        """
        whole = completed_story(story)
        if whole["present"] and (self.is_healthy or story["nodes"][0] in self.of(story["about"]).nodes):
            kept = [sentence for place, sentence in enumerate(whole["sentences"]) if place != whole["lasting"]]
            return with_sentences({**whole, "needs_help": False}, kept)
        return story

    def as_data(self) -> dict[str, object]:
        """Return the diagnosis as the keys `healthy`, `unhealthy_because` and `verdicts` of a `FarmStatus`."""
        # `upgrade-server` undoes an upgrade if the new status has one more `"state": "failed"`, wherever that is.
        reasons = [{key: value for key, value in reason.items() if key != "values"} for reason in self.reasons]
        keys = ("name", "state", "nodes", "why", "code")
        verdicts = [{key: getattr(service, key) for key in keys} for service in self.services]
        return {"healthy": self.is_healthy, "unhealthy_because": reasons, "verdicts": verdicts}


def diagnose(status: FarmStatus, others: Mapping[str, FarmStatus | str] | None = None) -> ClusterDiagnosis:
    """Diagnose the cluster from one node's `status` and those of the `others`: verdicts, problems and causes.

    A text in `others` stands for a node that gave no status.
    """
    cluster = read_cluster(status, others or {})
    observed = rules.all_problems(cluster)
    suspects = [*observed, *rules.stopped_modules(cluster)]
    stand_in = _cause_finder(suspects, cluster).stand_in if suspects else lambda observation: observation
    judge = HealthJudge(cluster, observed, list(rules.not_serving(cluster)), stand_in)
    reasons = judge.reasons()
    judged = {service: judge.judge(serving) for service, serving in cluster.services.items()}
    down = [service for service, (state, _, _) in judged.items() if state is ServiceState.DOWN]
    faults = _cause_finder(suspects, cluster).faults(suspects, down, reasons) if suspects or down or reasons else []
    listed = [problem for problem in observed if stand_in(problem) is problem]

    wording = Wording(len(cluster.statuses))
    problems = wording.merge(listed)
    wording.merge(observed)
    services = []
    for name, (state, gravest, if_fails) in judged.items():
        why, code = (wording.of(gravest)["text"], gravest.code) if gravest else ("", "")
        services.append(ServiceVerdict(name, state, cluster.services[name].nodes, why, code, if_fails))
    causes = []
    for fault in faults:
        causes.append(
            ProblemCause(wording.of(fault.first), fault.impact, fault.subject, wording.of_all(fault.consequences))
        )
    remedy = wording.remedy(reasons[0], problems) if reasons else ""
    voters, statuses = judge.needed_voters, cluster.statuses
    return ClusterDiagnosis(wording.of_all(reasons), remedy, services, problems, causes, voters, statuses)


def _cause_finder(suspects: Sequence[ObservedFinding], cluster: AskedCluster) -> CauseFinder:
    """Return a `CauseFinder` for the findings `suspects`, importing its module only when it is needed."""
    from farmd.status.diagnosis.causes import (
        CauseFinder,  # Loads much of the catalogue: a calm cluster needs none of it.
    )

    return CauseFinder(suspects, cluster)
