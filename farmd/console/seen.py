# SPDX-License-Identifier: Apache-2.0
"""What all nodes of the cluster said when the console last asked them. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from urllib.parse import quote

from farmd.diagnosis import ClusterDiagnosis, Impact, ProblemCause, ServiceRow, diagnose
from farmd.model.answers import (
    EventData,
    FarmStatus,
    GroupShare,
    MemberData,
    ModuleData,
    ProblemData,
    RuleData,
    ThirdVoteData,
)
from farmd.model.nodes import SILENT, MemberState, Role
from farmd.model.storydata import WHOLE_CLUSTER, StoryData

LOST = (MemberState.FAILED, MemberState.UNSEEN)
"""States of a node that fell silent without a command."""


def know_longest(statuses: Sequence[FarmStatus]) -> None:
    """Give all nodes the word of the one that knows a member's state for longest: who has just started knows less."""
    known: dict[tuple[str, str], str] = {}
    members = [member for status in statuses for member in status["members"]]
    for member in members:
        if member["since"]:
            key = (member["name"], member["state"])
            known[key] = min(member["since"], known.get(key, member["since"]))
    for member in members:
        member["since"] = known.get((member["name"], member["state"]))


@dataclass(frozen=True)
class Seen:
    """The node that was asked, what it sees, and what every node that answers says of itself."""

    asked: str
    at: str
    """RFC 3339, UTC."""
    status: FarmStatus
    others: Mapping[str, FarmStatus] = field(default_factory=dict)
    events: Mapping[str, Sequence[EventData]] = field(default_factory=dict)
    """The last ones of each node, oldest first."""

    @cached_property
    def health(self) -> ClusterDiagnosis:
        """The verdict on the cluster and its services."""
        return diagnose(self.status, self.others)

    @property
    def causes(self) -> Sequence[ProblemCause]:
        """What is behind the problems, the gravest first."""
        return self.health.causes

    @cached_property
    def rows(self) -> dict[str, ServiceRow]:
        """Each service's traffic and nodes, by its name."""
        return {row.name: row for row in self.health.rows}

    @property
    def farm(self) -> str:
        """The cluster's name; of a server in none, its own."""
        return self.status["farm"] or self.asked

    @property
    def nodes(self) -> list[MemberData]:
        """All members that serve."""
        return [member for member in self.status["members"] if member["role"] == Role.NODE]

    @property
    def living(self) -> list[MemberData]:
        """The serving members that are heard."""
        return [member for member in self.nodes if member["state"] not in SILENT]

    def member(self, name: str) -> MemberData | None:
        """The member called `name`."""
        return next((member for member in self.status["members"] if member["name"] == name), None)

    def of(self, node: str) -> FarmStatus | None:
        """What a node says of itself, if it answered."""
        return self.status if node == self.asked else self.others.get(node)

    def api(self, node: str) -> str:
        """Where the paths of a node's API begin, for the one that was asked: it passes on what is for others."""
        return "/v1" if node == self.asked else f"/v1/nodes/{quote(node, safe='')}"

    def module(self, name: str, node: str) -> ModuleData | None:
        """A module as a node has it."""
        said = self.of(node)
        return None if said is None else next((one for one in said.get("modules", []) if one["name"] == name), None)

    def module_names(self) -> list[str]:
        """The names of all modules that any node has, also if both servers of a mirror module are silent."""
        names = {one["name"] for said in self.everybody() for one in said.get("modules", [])}
        return sorted(names.union(self.status.get("pairs", ())))

    @property
    def farm_modules(self) -> set[str]:
        """Those that run on all nodes at the same time."""
        return {one["name"] for said in self.everybody() for one in said.get("modules", []) if one["mode"] == "farm"}

    def everybody(self) -> Iterator[FarmStatus]:
        """What every node that answered says of itself."""
        yield self.status
        yield from self.others.values()

    def rules(self, group: str) -> list[RuleData]:
        """The rules whose clients belong to `group`."""
        return [rule for rule in self.status["rules"] if rule["group"] == group]

    @property
    def votes(self) -> tuple[int, int, int]:
        """Votes that are there, all, and how many a server needs to serve; with the tiebreaker.

        The store's vote is there only if each server that answers reaches it: any of them may need it.
        """
        voters = [member for member in self.status["members"] if member["voter"]]
        present = sum(member["state"] not in SILENT for member in voters)
        store = self.tiebreaker
        whole = len(voters) + (store is not None)
        needed = 1 if self.status["profile"] == "available" else whole // 2 + 1
        is_reached = all(one["answers"] for said in self.everybody() for one in said.get("third_vote", ()))
        return present + (store is not None and is_reached), whole, needed

    @property
    def tiebreaker(self) -> ThirdVoteData | None:
        """The store that decides between two servers, if there is one."""
        return next(iter(self.status.get("third_vote", ())), None)

    @property
    def may_lose_one(self) -> bool:
        """Whether clients are served on whichever server fails next."""
        return len(self.living) > 1 and not self.health.needed_voters

    def has_lease(self, node: str) -> bool:
        """Whether a node may serve at all, by its own word; a node that says nothing may."""
        said = self.of(node)
        return said is None or said["lease"]["valid"]

    def sentence(self, text: str, *names: str) -> str:
        """`text` as a sentence begins; a name keeps its case, also that of a file."""
        first = re.match(r"[\w.-]*", text)
        word = first[0] if first else ""
        known = {*names, "farmd", "farmctl", "systemd", self.asked, *self.module_names(), *self.status["groups"]}
        for said in self.everybody():
            known.update(one["name"] for one in (*said["members"], *said["rules"], *said.get("mirrors", ())))
        return text if word in known or not word.isalpha() else text[:1].upper() + text[1:]

    @property
    def stories(self) -> list[StoryData]:
        """The newest failovers and switchovers that any node reports, each once."""
        stories = {story["id"]: story for said in self.everybody() for story in said.get("stories", [])}
        return [story for story in stories.values() if story["about"] != WHOLE_CLUSTER]

    @property
    def lost(self) -> list[MemberData]:
        """Members that fell silent; those that left, too, if without them nobody may serve."""
        present, _, needed = self.votes
        return [
            member for member in self.status["members"] if member["state"] in (LOST if present >= needed else SILENT)
        ]

    def only_says_lost(self, problem: ProblemData) -> bool:
        """Whether a problem only says that another server is lost."""
        return problem.get("node") in {member["name"] for member in self.lost}

    def problems(self) -> list[tuple[str, ProblemData]]:
        """Everything that is wrong, each once, with the first node that says so. Causes come first, then errors."""
        faults = [cause.problem for cause in self.causes if cause.impact in (Impact.DOWN, Impact.AT_RISK)]
        problems = sorted(self.health.problems, key=lambda one: faults.index(one) if one in faults else len(faults))
        return [(one["reported_by"][0] or self.asked, one) for one in problems]


def share(member: MemberData, group: str) -> GroupShare | None:
    """A member's part of a group."""
    return next((one for one in member["groups"] if one["group"] == group), None)
