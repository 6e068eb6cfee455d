# SPDX-License-Identifier: Apache-2.0
"""The one verdict on the cluster and each service: are clients served, and would the next failure be survived? Pure.

farmctl, the console, stories, metrics and an upgrade all ask here, with the statuses of the nodes in `nodes_to_ask`.
The same statuses give the same verdict on every node. It goes by their fields, so it holds for release 80bd2e1d too.

A service is at risk whenever its next failure may not be survived. If only a warning stands behind that, such as a
drain or two nodes without a tiebreaker, the cluster is still healthy: planned work and upgrades wait for health.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import TYPE_CHECKING

from farmd.base.phrases import with_node_name
from farmd.compat.stories import completed_story
from farmd.findings.catalogue.health import (
    CLIENTS_UNSERVED,
    MIRROR_UNUSABLE,
    NO_TAKEOVER,
    NO_VIEW,
    NODE_GONE,
    NODE_NOT_UP,
    NODE_UNATTENDED,
    NODE_UNAVAILABLE,
    NODES_UNAVAILABLE,
    NOT_LET_IN,
    SELF_GONE,
    SELF_WITHOUT_LEASE,
    SERVICE_DOWN,
    SERVICE_STOPPED,
)
from farmd.findings.catalogue.members import NO_SPARE_VOTE, NO_TIEBREAKER, ONE_VOTER
from farmd.findings.catalogue.mirrors import NOT_IN_SYNC, SPLIT_BRAIN, VOTER_IS_NEW
from farmd.findings.catalogue.modules import NO_AUTOMATIC_FAILOVER, STANDBY_TEST_FAILED
from farmd.findings.catalogue.sync import SYNC_LOCAL_CHANGE
from farmd.findings.fates import ServiceFate, fates, needed_voters
from farmd.findings.finding import Finding, Severity
from farmd.findings.problems import ejection, is_planned, merged_problems
from farmd.findings.serving import Serving, is_about_rule, serving
from farmd.model.nodes import SILENT, MemberState, Role
from farmd.model.storydata import StoryData, with_sentences
from farmd.model.unavailability import MEANINGS, Unavailability

if TYPE_CHECKING:
    from farmd.model.answers import FarmStatus, MemberData, ProblemData

SUMMARY_CHARACTERS = 120
RISK_WARNINGS = (NO_TIEBREAKER, ONE_VOTER, NO_AUTOMATIC_FAILOVER, STANDBY_TEST_FAILED)
"""They put a service at risk, and leave the cluster healthy."""
_PUBLIC_KEYS = ("name", "state", "nodes", "why", "code")
_GOOD_STATES = (MemberState.UP, MemberState.DRAINING, MemberState.DRAINED)


class ServiceState(StrEnum):
    """What the clients of a service get."""

    SERVED = "served"
    AT_RISK = "at-risk"
    """Some clients fail, or the next failure may not be survived."""
    DOWN = "down"
    STOPPED = "stopped"
    """People have stopped it everywhere."""


@dataclass(frozen=True, slots=True)
class ServiceVerdict:
    """The state of one service, the nodes that serve it, and the text and code of its gravest problem."""

    name: str
    state: ServiceState
    nodes: Sequence[str] = ()
    why: str = ""
    code: str = ""
    if_fails: Mapping[str, ServiceFate] = field(default_factory=dict)
    """For each node that serves it or is ready to."""


@dataclass(frozen=True, slots=True)
class HealthVerdict:
    """`reasons` say why the cluster is not healthy, the gravest first. `remedy` is that of the first."""

    reasons: Sequence[ProblemData] = ()
    remedy: str = ""
    services: Sequence[ServiceVerdict] = ()
    problems: Sequence[ProblemData] = ()
    """Those of all nodes, errors first."""
    needed_voters: Sequence[str] = ()
    """The members whose failure would stop all nodes."""
    statuses: Mapping[str, FarmStatus] = field(default_factory=dict, compare=False)
    """What it was made from, by node."""
    consequences: Sequence[ProblemData] = ()
    """Left out of `problems`, where the cause of an outage stands for them."""

    @property
    def view(self) -> FarmStatus:
        """The status whose members and shares count."""
        return max(self.statuses.values(), key=_authority)

    def of(self, name: str) -> ServiceVerdict:
        """Return the verdict on a service. One that no node knows is down."""
        return next((one for one in self.services if one.name == name), ServiceVerdict(name, ServiceState.DOWN))

    def updated(self, story: StoryData) -> StoryData:
        """Return a story without its sentence that a service has not recovered yet, if it has by now."""
        whole = completed_story(story)
        if whole["present"] and (self.is_healthy or story["nodes"][0] in self.of(story["about"]).nodes):
            kept = [one for place, one in enumerate(whole["sentences"]) if place != whole["lasting"]]
            return with_sentences({**whole, "needs_help": False}, kept)
        return story

    def named(self, state: ServiceState) -> list[str]:
        """Return the names of the services in this state."""
        return [one.name for one in self.services if one.state is state]

    @property
    def is_healthy(self) -> bool:
        """Whether there is no reason to say otherwise."""
        return not self.reasons

    def as_data(self) -> dict[str, object]:
        """Its keys in a `FarmStatus`."""
        # Release f4aa1ade undoes its upgrade if the new status has one more `"state": "failed"`, wherever that is.
        reasons = [{key: value for key, value in one.items() if key != "values"} for one in self.reasons]
        return {
            "healthy": self.is_healthy,
            "unhealthy_because": reasons,
            "verdicts": [{key: getattr(one, key) for key in _PUBLIC_KEYS} for one in self.services],
        }

    @property
    def text(self) -> str:
        """All reasons."""
        return "; ".join(one["text"] for one in self.reasons)

    @property
    def summary(self) -> str:
        """The first reasons, in at most `SUMMARY_CHARACTERS`, and how many more there are."""
        texts = [one["text"] for one in self.reasons]
        for count in range(len(texts), 0, -1):
            shown, more = "; ".join(texts[:count]), f"; and {len(texts) - count} more" * (count < len(texts))
            room = SUMMARY_CHARACTERS - len(more)
            if len(shown) <= room:
                return shown + more
            if count == 1:
                return f"{shown[: room - 3].rsplit(' ', 1)[0]}...{more}"
        return ""


def nodes_to_ask(status: FarmStatus) -> list[str]:
    """Return the other members whose status the verdict needs. Nobody waits for a node or a farmd that is gone."""
    heard = (one for one in status["members"] if not one["self"] and one["state"] not in SILENT)
    gone = Unavailability.UNATTENDED.word
    return [one["name"] for one in heard if all(share.get("hindrance") != gone for share in one["groups"])]


def verdict(status: FarmStatus, others: Mapping[str, FarmStatus | str] | None = None) -> HealthVerdict:
    """Judge the cluster by one node's status and those of the `others`. A text stands for a node that gave none."""
    statuses = {next((one["name"] for one in status["members"] if one["self"]), ""): status}
    if is_explained(status):
        problems = merged_problems(statuses)
        return HealthVerdict(problems, problems[0]["next_step"], problems=problems, statuses=statuses)
    statuses |= {node: one for node, one in (others or {}).items() if not isinstance(one, str) and one["farm"]}
    statuses = dict(sorted(statuses.items()))
    view = max(statuses.values(), key=_authority)
    found = list(serving(view, statuses))
    # A node without a lease may only be cut off, so its headline says no more than that.
    unserved = [one for one in found if not one.nodes and view["lease"]["valid"]]
    is_complete = statuses.keys() >= set(nodes_to_ask(view))  # Else the word of its peers must stand for a node.
    problems = merged_problems(statuses, unserved if is_complete else ())
    problems += (one for service in found for one in service.client_problems)
    problems.sort(key=lambda one: one["severity"] != Severity.ERROR)
    causes, consequences = _causes_and_consequences(view, statuses, problems) if problems else ([], [])
    problems = [*causes, *(one for one in problems if one not in (*causes, *consequences))]
    errors = [one for one in problems if one["severity"] == Severity.ERROR or one.get("is_departure")]
    outages = [ejection(one, problems) or one for one in _of_all(statuses, _outages) if not is_planned(one, problems)]
    risks = [*_of_all(statuses, _single_replicas), *filter(NO_SPARE_VOTE.matches, problems)]
    risks += filter(VOTER_IS_NEW.matches, problems)  # A takeover may need its vote.
    warnings = [one for kind in RISK_WARNINGS for one in problems if kind.matches(one)]
    voters = needed_voters(view, statuses)
    faults = [*errors, *outages, *risks]
    services = [_of_service(one, view, voters, faults, warnings, is_complete=is_complete) for one in found]
    rest = errors if causes else outages or errors or risks
    reasons = [
        SERVICE_DOWN(group=one.name, ports=one.dead_ports).as_problem() for one in unserved if not one.is_stopped
    ]
    if is_complete:
        stopped = {one.name for one in unserved if one.is_stopped and one.modules} & {one.get("module") for one in rest}
        reasons += [SERVICE_STOPPED(module=name).as_problem() for name in sorted(stopped)]
        said = {one["module"] for one in reasons}
        rest = [one for one in rest if not (NODE_UNAVAILABLE.matches(one) and one["module"] in said)]
    reasons += rest
    remedy = _remedy(reasons[0], problems) if reasons else ""
    return HealthVerdict(reasons, remedy, services, problems, voters, statuses, consequences)


def _causes_and_consequences(
    view: FarmStatus, statuses: Mapping[str, FarmStatus], problems: Sequence[ProblemData]
) -> tuple[list[ProblemData], list[ProblemData]]:
    """Return the causes of the outages that wait for a person, and the problems that only follow from them."""
    from farmd.findings.outages import lasting_outages  # Seldom needed.

    found = list(lasting_outages(view, statuses, problems))
    return [one.problem for one in found], [one for one in problems if any(each.explains(one) for each in found)]


def _authority(status: FarmStatus) -> tuple[bool, int, bool]:
    """Rank a status by how much its view counts. Release 80bd2e1d makes no forecast."""
    return status["lease"]["valid"], status["view"]["epoch"] if status["view"] else 0, "if_fails" in status


def _of_service(
    service: Serving,
    view: FarmStatus,
    voters: list[str],
    faults: Sequence[ProblemData],
    warnings: Sequence[ProblemData],
    *,
    is_complete: bool,
) -> ServiceVerdict:
    name = service.name
    if service.is_stopped and not service.nodes:
        return ServiceVerdict(name, ServiceState.STOPPED)

    def is_affected(fault: ProblemData) -> bool:
        if "module" in fault:
            return fault["module"] == name
        if "node" in fault:  # A node that is away matters only if no other is spare.
            return bool(voters) or len(service.nodes) + len(service.standbys) < 2
        if probed := {rule["group"] for rule in view["rules"] if is_about_rule(fault, rule)}:
            return name in probed
        return not (SYNC_LOCAL_CHANGE.matches(fault) and name in view.get("pairs", ()))

    causes = sorted(filter(is_affected, faults), key=lambda one: "module" not in one)
    if_fails = fates(service, view, voters, has_fault=any("node" not in one for one in causes))
    if service.nodes:
        causes += filter(is_affected, warnings)
        fatal = (node for node, fate in if_fails.items() if is_complete and not fate.goes_on)
        causes += (NO_TAKEOVER(peer=node, group=name).as_problem() for node in fatal)
    state = ServiceState.DOWN if not service.nodes else ServiceState.AT_RISK if causes else ServiceState.SERVED
    why, code = (causes[0]["text"], causes[0].get("code", "")) if causes else ("", "")
    return ServiceVerdict(name, state, service.nodes, why, code, if_fails)


def is_explained(status: FarmStatus) -> bool:
    """Whether one problem causes all the rest. A removed server hears nobody, but the others have not failed."""
    return any(one.get("explains_all") for one in status["problems"])


def _of_all(statuses: Mapping[str, FarmStatus], find: Callable[[FarmStatus], Iterable[Finding]]) -> list[ProblemData]:
    """Return what `find` yields for any node, each text once."""
    found: dict[str, ProblemData] = {}
    for node, status in statuses.items():
        for one in find(status):
            text = with_node_name(node, one.text) if len(statuses) > 1 else one.text
            if text not in found:
                found[text] = one.as_problem() | {"text": text}
    return list(found.values())


def _remedy(reason: ProblemData, problems: Sequence[ProblemData]) -> str:
    """The remedy of the problem that is closest to `reason`. Without one, errors come before warnings."""

    def distance(one: ProblemData) -> tuple[bool, bool, bool]:
        shares_subject = any(key in reason and reason.get(key) == one.get(key) for key in ("node", "module"))
        return one["text"] != reason["text"], not shares_subject, one["severity"] != Severity.ERROR

    return min(problems, key=distance, default=reason)["next_step"]


def _outages(status: FarmStatus) -> Iterator[Finding]:
    """The mirrors, rules and nodes that do not serve."""
    mirrors = [each for each in status.get("mirrors", ()) if each["wanted"]]
    yield from (MIRROR_UNUSABLE(mirror=each["name"], why=each["why"]) for each in mirrors if not each["serving"])
    yield from (SPLIT_BRAIN(mirror=each["name"]) for each in mirrors if each.get("split"))
    groups = {rule["name"]: {"group": rule["group"]} for rule in status["rules"]}
    for service in (*status.get("services", ()), *status.get("ports", ())):
        if not service["served"]:
            yield CLIENTS_UNSERVED(why=service["why"], **groups.get(service["rule"], {}))
    if status["farm"]:
        yield from _of_this_node(status)
        for member in status["members"]:
            yield from _of_member(member)
    elif status["phase"] == "left":
        yield SELF_GONE()


def _of_this_node(status: FarmStatus) -> Iterator[Finding]:
    members = status["members"]
    if status["view"] is None or not status["view"]["started"]:
        others_serve = any(each["state"] == MemberState.UP and each["role"] == Role.NODE for each in members)
        yield NOT_LET_IN() if others_serve else NO_VIEW()
    if not status["lease"]["valid"] and not any(each["self"] and each["role"] != Role.NODE for each in members):
        yield SELF_WITHOUT_LEASE()


def _of_member(member: MemberData) -> Iterator[Finding]:
    name, state = member["name"], member["state"]
    if member["role"] == Role.NODE and state not in _GOOD_STATES:
        yield NODE_GONE(node=name) if state == MemberState.LEFT else NODE_NOT_UP(node=name, state=state)
        return
    for share in member["groups"]:
        why, group = share.get("hindrance"), share["group"]
        if why and not share["effective_weight"]:
            yield NODE_UNAVAILABLE(peer=name, group=group, why=MEANINGS.get(why, why))
        elif why == Unavailability.UNATTENDED.word:
            yield NODE_UNATTENDED(peer=name, group=group)
        elif why and why != Unavailability.RECOVERING.word:
            yield NODES_UNAVAILABLE(group=group, why=MEANINGS.get(why, why))


def _single_replicas(status: FarmStatus) -> Iterator[Finding]:
    """The mirrors that a reboot of their primary would take down."""
    return (
        NOT_IN_SYNC(mirror=one["name"]) for one in status.get("mirrors", ()) if one["wanted"] and not one["in_sync"]
    )
