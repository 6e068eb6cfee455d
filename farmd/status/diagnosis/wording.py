# SPDX-License-Identifier: Apache-2.0
"""Words observations for people and for the released JSON. It runs last, and makes every text printable."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from farmd.base.findings.catalogue.mirrors import SPLIT_BRAIN
from farmd.base.findings.finding import Impact, Severity, Subject
from farmd.base.phrases import some_of, with_node_name
from farmd.base.terminal import printable
from farmd.status.diagnosis.cluster import ObservedFinding

if TYPE_CHECKING:
    from farmd.model.answers import ProblemData

SUMMARY_CHARACTERS = 120


@dataclass(frozen=True, slots=True)
class ProblemCause:
    """A problem that no other explains."""

    problem: ProblemData
    impact: Impact
    subject: Subject
    consequences: Sequence[ProblemData] = ()
    """The problems that only follow from it."""

    @property
    def code(self) -> str:
        """The problem's code."""
        return self.problem["code"]

    @property
    def identity(self) -> tuple[str, Subject]:
        """The code and subject, which stay equal for as long as it is the same fault, whatever its text says."""
        return self.code, self.subject

    @property
    def nodes(self) -> tuple[str, ...]:
        """The nodes on which something is wrong."""
        return self.subject.nodes

    @property
    def services(self) -> tuple[str, ...]:
        """The services that the problem concerns. If empty, it concerns all that its nodes do."""
        return self.subject.services

    @property
    def text(self) -> str:
        """The sentence that says what is wrong."""
        return self.problem["text"]

    @property
    def remedy(self) -> str:
        """The sentence that says what to do about the problem."""
        return self.problem["next_step"]


class Wording:
    """Turns findings into the problems that are shown. Findings that differ only in their server share one."""

    def __init__(self, node_count: int) -> None:
        self._node_count = node_count
        self._problems: dict[ObservedFinding, ProblemData] = {}

    def merge(self, observations: Iterable[ObservedFinding]) -> list[ProblemData]:
        """Merge the equal findings of several nodes, and return one problem for each, which names its reporters.

        The result is remembered for `of` and `of_all`.
        """
        observations = list(observations)
        # A node may say of itself what another says of it.
        of_peers = {self._text(observation) for observation in observations if not _server(observation)}
        equal: dict[tuple[object, ...], dict[ObservedFinding, str]] = {}
        for observation in observations:
            if observation not in self._problems:
                text, step = self._text(observation), observation.problem["next_step"]
                server = "" if text in of_peers else _server(observation)
                name = re.compile(rf"(?<![\w-]){re.escape(server)}(?![\w-])")
                # Two replicas may each need another command.
                same = observation.code, observation.is_error, name.sub("", text), server and name.sub("", step)
                equal.setdefault(same, {})[observation] = server
        for servers in equal.values():
            self._problems |= dict.fromkeys(servers, self._as_one(servers))
        return self.of_all(observations)

    def of(self, observation: ObservedFinding) -> ProblemData:
        """Return the problem to show for `observation`: the merged one if `merge` has seen it, else its own."""
        return self._problems.get(observation) or _worded(
            self._text(observation), observation.problem["next_step"], [observation]
        )

    def of_all(self, observations: Iterable[ObservedFinding]) -> list[ProblemData]:
        """Return the problems to show for `observations`, without duplicates."""
        problems: dict[tuple[object, ...], ProblemData] = {}
        for problem in map(self.of, observations):
            problems.setdefault((problem.get("code"), problem["text"], problem["next_step"]), problem)
        return list(problems.values())

    def remedy(self, reason: ObservedFinding, problems: Sequence[ProblemData]) -> str:
        """Return the next step of the problem in `problems` that is closest to `reason`.

        The same text counts most, then the same node or module, then being an error.
        """
        own = self.of(reason)

        def distance(problem: ProblemData) -> tuple[bool, bool, bool]:
            """Return the sort key by which the problem closest to the reason comes first."""
            shares_subject = any(key in own and own.get(key) == problem.get(key) for key in ("node", "module"))
            return problem["text"] != own["text"], not shares_subject, problem["severity"] != Severity.ERROR

        return min(problems, key=distance, default=own)["next_step"]

    def _text(self, observation: ObservedFinding) -> str:
        """Return the text of `observation`, with its reporter's name for "this node" if there are several nodes."""
        text = observation.problem["text"]
        return with_node_name(observation.reporter, text) if observation.reporter and self._node_count > 1 else text

    def _as_one(self, alike: Mapping[ObservedFinding, str]) -> ProblemData:
        """Word the equal findings `alike` as one problem. `alike` maps each to the server that its text is about."""
        first = min(alike, key=alike.__getitem__)
        text, step = self._text(first), first.problem["next_step"]
        reporters = sorted({observation.reporter for observation in alike} - {""})
        if alike[first] in text:
            others = sorted(set(alike.values()) - {alike[first]})
            text += f" (also on {some_of(others)})" if others else ""
            step += f". Do the same on {some_of(others)}" if others and "server" in first.values else ""
        elif len(reporters) < self._node_count:
            text = f"{some_of(reporters)} {'say' if reporters[1:] else 'says'}: {text}"
        if len(reporters) == 1 < self._node_count and step:
            from farmd.base.findings.catalogue.libvirt_guests import STANDBY_CANNOT_RUN_GUEST  # Only with a problem.
            from farmd.base.findings.catalogue.spares import NEW_STANDBY_HELD, NEW_STANDBY_PLANNED, NO_SPARE

            # These remedies are for another server, too. That of a module may name its node, yet not be for it.
            says_where = first.is_a(SPLIT_BRAIN, STANDBY_CANNOT_RUN_GUEST)
            says_where |= first.is_a(NEW_STANDBY_PLANNED, NEW_STANDBY_HELD, NO_SPARE)
            says_where |= reporters[0] in step and "module" not in first.problem
            step = step if says_where else f"On {reporters[0]}: {step}"
        return _worded(text, step, [first, *alike])


def summary(problems: Sequence[ProblemData]) -> str:
    """Join the first texts of `problems` into at most `SUMMARY_CHARACTERS`, and say how many more there are."""
    texts = [problem["text"] for problem in problems]
    for count in range(len(texts), 0, -1):
        shown, more = "; ".join(texts[:count]), f"; and {len(texts) - count} more" * (count < len(texts))
        room = SUMMARY_CHARACTERS - len(more)
        if len(shown) <= room:
            return shown + more
        if count == 1:
            return f"{shown[: room - 3].rsplit(' ', 1)[0]}...{more}"
    return ""


def _server(observation: ObservedFinding) -> str:
    """Return the server that "this node" means in the text of `observation`; "" if the text names its nodes."""
    if not observation.reporter or "node" in observation.problem or {"peer", "serving"} & observation.values.keys():
        return ""
    return str(observation.values.get("server", observation.reporter))


def _worded(text: str, step: str, alike: Sequence[ObservedFinding]) -> ProblemData:
    """Return one problem for the findings `alike`, with `text`, the next `step`, and all their nodes.

    Both texts are made printable: they hold what people and programs have written, such as a deployment's note.
    """
    about = sorted({node for observation in alike for node in observation.subject.nodes})
    reporters = sorted({observation.reporter for observation in alike} - {""})
    problem = alike[0].problem | {"text": printable(text), "next_step": printable(step)}
    subject = alike[0].subject.as_data() | {"nodes": about}
    return problem | {"reported_by": reporters or about, "about": about, "subject": subject}
