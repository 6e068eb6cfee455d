# SPDX-License-Identifier: Apache-2.0
"""A snapshot of the statuses and events of all nodes, as the console last fetched them. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from urllib.parse import quote

from farmd.model.answers import (
    ApplicationData,
    EventData,
    FarmStatus,
    GroupShare,
    MemberData,
    ModuleData,
    ProblemData,
    RuleData,
    ThirdVoteData,
)
from farmd.model.cluster.nodes import SILENT, MemberState, Role
from farmd.model.storydata import WHOLE_CLUSTER, StoryData
from farmd.status.diagnosis import ClusterDiagnosis, Impact, ProblemCause, ServiceRow, diagnose
from farmd.status.diagnosis.echoes import linked

LOST = (MemberState.FAILED, MemberState.UNSEEN)
"""States of a node that fell silent without a command."""


def unify_since_times(statuses: Sequence[FarmStatus]) -> None:
    """Set each member's `since` in all `statuses` to the earliest time that any node reports for that state.

    A node that has just started knows only a later time.
    """
    earliest: dict[tuple[str, str], str] = {}
    members = [member for status in statuses for member in status["members"]]
    for member in members:
        if member["since"]:
            key = (member["name"], member["state"])
            earliest[key] = min(member["since"], earliest.get(key, member["since"]))
    for member in members:
        member["since"] = earliest.get((member["name"], member["state"]))


@dataclass(frozen=True)
class Seen:
    """A snapshot of the cluster: the status of the node that was asked, and of every other node that answered."""

    asked: str
    at: str
    """RFC 3339, UTC."""
    status: FarmStatus
    others: Mapping[str, FarmStatus] = field(default_factory=dict)
    events: Mapping[str, Sequence[EventData]] = field(default_factory=dict)
    """The latest events of each node, oldest first."""

    @cached_property
    def health(self) -> ClusterDiagnosis:
        """The verdict on the cluster and its services."""
        return diagnose(self.status, self.others)

    @property
    def causes(self) -> Sequence[ProblemCause]:
        """The causes of the cluster's problems, the gravest first."""
        return self.health.causes

    @cached_property
    def rows(self) -> dict[str, ServiceRow]:
        """Each service's traffic and nodes, by its name."""
        return {row.name: row for row in self.health.rows}

    @cached_property
    def applications(self) -> dict[str, ApplicationData]:
        """Each application's hosts, release, workers and timers, by its name."""
        return {application["name"]: application for application in self.health.applications}

    @property
    def farm(self) -> str:
        """The cluster's name, or the server's own name if it is in no cluster."""
        return self.status["farm"] or self.asked

    @property
    def nodes(self) -> list[MemberData]:
        """All members that serve."""
        return [member for member in self.status["members"] if member["role"] == Role.NODE]

    @property
    def living(self) -> list[MemberData]:
        """The serving members that are not silent."""
        return [member for member in self.nodes if member["state"] not in SILENT]

    def member(self, name: str) -> MemberData | None:
        """Return the member called `name`, or None if there is none."""
        return next((member for member in self.status["members"] if member["name"] == name), None)

    def of(self, node: str) -> FarmStatus | None:
        """Return the status that `node` itself reported, or None if it did not answer."""
        return self.status if node == self.asked else self.others.get(node)

    def api(self, node: str) -> str:
        """Return the prefix of the API paths that reach `node` through the node that was asked."""
        return "/v1" if node == self.asked else f"/v1/nodes/{quote(node, safe='')}"

    def module(self, name: str, node: str) -> ModuleData | None:
        """Return the status of the module `name` on `node`; None if that node lacks it or did not answer."""
        status = self.of(node)
        return (
            None
            if status is None
            else next((module for module in status.get("modules", []) if module["name"] == name), None)
        )

    def module_names(self) -> list[str]:
        """Return the sorted names of all modules on any node, even of a mirror module whose two nodes are silent."""
        names = {module["name"] for status in self.everybody() for module in status.get("modules", [])}
        return sorted(names.union(self.status.get("pairs", ())))

    @property
    def farm_modules(self) -> set[str]:
        """The names of the modules that run on all nodes at the same time."""
        return {
            module["name"]
            for status in self.everybody()
            for module in status.get("modules", [])
            if module["mode"] == "farm"
        }

    def everybody(self) -> Iterator[FarmStatus]:
        """Yield the status of every node that answered, beginning with the one that was asked."""
        yield self.status
        yield from self.others.values()

    def rules(self, group: str) -> list[RuleData]:
        """Return the rules whose clients belong to `group`."""
        return [rule for rule in self.status["rules"] if rule["group"] == group]

    @property
    def votes(self) -> tuple[int, int, int]:
        """The numbers of votes that are present, that exist, and that a node needs to serve, counting the tiebreaker.

        The store's vote is there only if each server that answers reaches it: any of them may need it.
        """
        voters = [member for member in self.status["members"] if member["voter"]]
        present = sum(member["state"] not in SILENT for member in voters)
        store = self.tiebreaker
        whole = len(voters) + (store is not None)
        needed = 1 if self.status["profile"] == "available" else whole // 2 + 1
        is_reached = all(vote["answers"] for status in self.everybody() for vote in status.get("third_vote", ()))
        return present + (store is not None and is_reached), whole, needed

    @property
    def tiebreaker(self) -> ThirdVoteData | None:
        """The status of the tiebreaker's store, or None if the cluster has none."""
        return next(iter(self.status.get("third_vote", ())), None)

    @property
    def may_lose_one(self) -> bool:
        """Whether clients would still be served, whichever node fails next."""
        return len(self.living) > 1 and not self.health.needed_voters

    def has_lease(self, node: str) -> bool:
        """Return whether `node` reports a valid lease, and so may serve. True if it did not answer."""
        status = self.of(node)
        return status is None or status["lease"]["valid"]

    @property
    def is_cut_off(self) -> bool:
        """Whether the node that was asked hears too few others to know who serves. They may be down, or it alone."""
        present, _, needed = self.votes
        return present < needed and not any(status["lease"]["valid"] for status in self.everybody())

    def sentence(self, text: str, *names: str) -> str:
        """Return `text` with a capital first letter, unless its first word is a name that must keep its spelling.

        Such names are `names`, those of the cluster's nodes, modules, groups, rules and mirrors, and those of programs
        and files.
        """
        first = re.match(r"[\w.-]*", text)
        word = first[0] if first else ""
        known = {*names, "farmd", "farmctl", "systemd", self.asked, *self.module_names(), *self.status["groups"]}
        for status in self.everybody():
            known.update(named["name"] for named in (*status["members"], *status["rules"], *status.get("mirrors", ())))
        return text if word in known or not word.isalpha() else text[:1].upper() + text[1:]

    @property
    def stories(self) -> list[StoryData]:
        """The newest failovers and switchovers that any node reports, each once. Each echo names its cause."""
        stories = {story["id"]: story for status in self.everybody() for story in status.get("stories", [])}
        return [story for story in linked(stories.values()) if story["about"] != WHOLE_CLUSTER]

    @property
    def first_stories(self) -> list[StoryData]:
        """The `stories` that are no echoes."""
        return [story for story in self.stories if "echo_of" not in story]

    @property
    def lost(self) -> list[MemberData]:
        """The members that fell silent. Without quorum, those that left on purpose count too."""
        present, _, needed = self.votes
        return [
            member for member in self.status["members"] if member["state"] in (LOST if present >= needed else SILENT)
        ]

    def only_says_lost(self, problem: ProblemData) -> bool:
        """Return whether `problem` is about a lost node, which the console reports separately."""
        return problem.get("node") in {member["name"] for member in self.lost}

    def problems(self) -> list[tuple[str, ProblemData]]:
        """Return each problem of the cluster once, with the first node that reports it, or else the asked one.

        The causes of outages and risks come first.
        """
        faults = [cause.problem for cause in self.causes if cause.impact in (Impact.DOWN, Impact.AT_RISK)]
        problems = sorted(
            self.health.problems, key=lambda problem: faults.index(problem) if problem in faults else len(faults)
        )
        return [(next(filter(None, problem["reported_by"]), self.asked), problem) for problem in problems]


def has_clients(member: MemberData) -> bool:
    """Return whether `member` gets new clients. A drained node does if no other node can serve them."""
    return any(part["buckets"] for part in member["groups"])


def group_share(member: MemberData, group: str) -> GroupShare | None:
    """Return the weight and share of `member` in `group`, or None if it has no part in that group."""
    return next((part for part in member["groups"] if part["group"] == group), None)
