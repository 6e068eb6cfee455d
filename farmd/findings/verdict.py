# SPDX-License-Identifier: Apache-2.0
"""Whether the cluster is healthy: clients are served, and the next failure would be survived.

The API, the metrics, farmctl, the console and an upgrade all ask here. The verdict goes by the fields of a status, not
by codes alone, so it also holds for nodes of an earlier release.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from farmd.findings.catalogue.health import (
    CLIENTS_UNSERVED,
    MIRROR_UNUSABLE,
    NO_VIEW,
    NOBODY_SERVES,
    NODE_GONE,
    NODE_NOT_UP,
    NODE_UNATTENDED,
    NODE_UNAVAILABLE,
    NODES_UNAVAILABLE,
    NOT_LET_IN,
    SELF_GONE,
    SELF_WITHOUT_LEASE,
)
from farmd.findings.catalogue.mirrors import NOT_IN_SYNC, SPLIT_BRAIN
from farmd.findings.finding import Finding, Severity
from farmd.model.nodes import MemberState, Role
from farmd.model.unavailability import MEANINGS, Unavailability

if TYPE_CHECKING:
    from farmd.model.answers import FarmStatus, MemberData, ProblemData

SUMMARY_CHARACTERS = 120
_GOOD_STATES = (MemberState.UP, MemberState.DRAINING, MemberState.DRAINED)


@dataclass(frozen=True, slots=True)
class HealthVerdict:
    """`reasons` say why the cluster is not healthy, the gravest first. `remedy` is that of the first."""

    reasons: Sequence[ProblemData] = ()
    remedy: str = ""

    @property
    def is_healthy(self) -> bool:
        """Whether there is no reason to say otherwise."""
        return not self.reasons

    def as_data(self) -> dict[str, object]:
        """Its keys in a `FarmStatus`."""
        # An earlier release undoes its upgrade if the new status has one more `"state": "failed"`, wherever that is.
        reasons = [{key: value for key, value in one.items() if key != "values"} for one in self.reasons]
        return {"healthy": self.is_healthy, "unhealthy_because": reasons}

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


def verdict(status: FarmStatus, others: Iterable[FarmStatus] = ()) -> HealthVerdict:
    """The verdict of the node that gave `status`. `others` are those of the nodes with mirror modules, if known."""
    problems = status["problems"]
    reasons = [one for one in problems if one["severity"] == Severity.ERROR or one.get("is_departure")]
    if not is_explained(status):
        reasons = _once(_outages(status)) or reasons or _once(_single_replicas(status, others))
    return HealthVerdict(reasons, _remedy(reasons[0], problems)) if reasons else HealthVerdict()


def is_explained(status: FarmStatus) -> bool:
    """Whether one problem causes all the rest. A removed server hears nobody, but the others have not failed."""
    return any(one.get("explains_all") for one in status["problems"])


def _once(findings: Iterable[Finding]) -> list[ProblemData]:
    return list({one.text: one.as_problem() for one in findings}.values())


def _remedy(reason: ProblemData, problems: Sequence[ProblemData]) -> str:
    """The remedy of the problem that is closest to `reason`. Without one, errors come before warnings."""

    def distance(one: ProblemData) -> tuple[bool, bool, bool]:
        shares_subject = any(key in reason and reason.get(key) == one.get(key) for key in ("node", "module"))
        return one["text"] != reason["text"], not shares_subject, one["severity"] != Severity.ERROR

    return min(problems, key=distance, default=reason)["next_step"]


def _outages(status: FarmStatus) -> Iterator[Finding]:
    """The mirrors, services, modules and nodes that do not serve."""
    mirrors = [each for each in status.get("mirrors", ()) if each["wanted"]]
    yield from (MIRROR_UNUSABLE(mirror=each["name"], why=each["why"]) for each in mirrors if not each["serving"])
    yield from (SPLIT_BRAIN(mirror=each["name"]) for each in mirrors if each.get("split"))
    for service in (*status.get("services", ()), *status.get("ports", ())):
        if not service["served"]:
            yield CLIENTS_UNSERVED(why=service["why"])
    if status["farm"]:
        yield from _unserved_modules(status)
        yield from _of_this_node(status)
        for member in status["members"]:
            yield from _of_member(member)
    elif status["phase"] == "left":
        yield SELF_GONE()


def _unserved_modules(status: FarmStatus) -> Iterator[Finding]:
    """Modules that have clients on no node, though nobody stopped them here."""
    for module in status.get("modules", ()):
        shares = [each for one in status["members"] for each in one["groups"] if each["group"] == module["name"]]
        if (module["wanted"] or module["trouble"]) and shares and not any(each["buckets"] for each in shares):
            yield NOBODY_SERVES(module=module["name"])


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


def _single_replicas(status: FarmStatus, others: Iterable[FarmStatus]) -> Iterator[Finding]:
    """The mirrors that a reboot of their primary would take down."""
    theirs = (each for there in others for each in there.get("mirrors", ()) if each["name"] in status.get("pairs", ()))
    names = {each["name"] for each in (*status.get("mirrors", ()), *theirs) if each["wanted"] and not each["in_sync"]}
    return (NOT_IN_SYNC(mirror=name) for name in sorted(names))
