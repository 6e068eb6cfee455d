# SPDX-License-Identifier: Apache-2.0
"""Recognizes the sentences of peers, engines, agents and stored files of release 80bd2e1d, which have no codes.

Only `compat` may depend on such words. A function can go when that release can no longer be upgraded from,
unless it reads what users have stored, or says that every release needs it.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from farmd.base.errors import FarmError, option_to
from farmd.findings.catalogue.network import ENGINE_WARNING
from farmd.findings.finding import Finding
from farmd.model.agent_status import AgentStatus, PromotionAdvice
from farmd.model.answers import ProblemData

_FOR_MODULES = (
    (r"; choose which to give up, .*? there", "; `farmctl status` names the steps for its module"),
    (r"Choose the side to give up\. .*? are lost", "`farmctl status` names the steps for its module"),
    (r"(Start node \d(?: instead)?), and promote it", r"\1: it takes over, or `farmctl status` there says why not"),
    (r"Promote (node \d)(?=$|[.:]| instead)", r"Do what `farmctl status` says on \1"),
    (r"promote (node \d)(?=$|\.)", r"do what `farmctl status` says on \1"),
    # The module's own problem has the next step, because only the module knows whether the peer serves.
    (r"\. Start node \d, unless it runs\. Only if it is down and stays down, promote this node", ""),
    (r"`farmctl mirror promote ", "`farmctl promote "),
)
"""Advice for a mirror that people run by hand, and what replaces it if a module runs the mirror."""


def is_unknown_field(error: FarmError) -> bool:
    """Whether a peer has refused a request because of a field that it does not know."""
    return not error.finding and error.cause == "there is no such field"


def engine_warning(sentence: str) -> Finding:
    """A warning of an engine that has no code here."""
    cause, _, remedy = sentence.partition(". ")
    return ENGINE_WARNING(cause=cause, remedy=remedy)


def promotion_advice(status: AgentStatus) -> str:
    """The `PromotionAdvice` of an agent."""
    if "promotion_advice" in status:
        return status["promotion_advice"]
    if status["why"].startswith(("nobody is primary; promote", "nobody is primary; do what")):
        return PromotionAdvice.PLAIN
    return PromotionAdvice.CONDITIONAL if "promote" in status["why"].lower() else PromotionAdvice.NONE


def agents_advice(name: str, text: str, *, has_module: bool) -> str:
    """Fit an agent's advice to the mirror `name`. Such an agent says "NAME", and knows nothing of modules."""
    for by_hand, instead in _FOR_MODULES if has_module else ():
        text = re.sub(by_hand, instead, text)
    return re.sub("(resync|verify|diff|status) NAME", rf"\1 {name}", text)


def has_own_failure(status: AgentStatus, of_connection: str) -> bool:
    """Whether an agent without `findings` complains of more than what it says `of_connection` to its peer."""
    return status.get("trouble", "") not in ("", of_connection)


def closed_port(rule: str) -> int:
    """The port that a peer has found closed, if it gives only the rule's name, such as `tcp port 80`."""
    return int(rule.split()[-1])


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


def is_missing_module(error: FarmError) -> bool:
    """Whether a NotFound without a finding is about a module."""
    return not error.finding and error.subject.startswith("module ")


def is_about_image(error: FarmError) -> bool:
    """Whether an agent could not copy the files into the image."""
    return not error.finding and error.subject == "the image"


def removal_outcome(last_line: str, code: str) -> str:
    """The last line of a mirror's removal, with `code` for the words of one that began before an upgrade."""
    return re.sub(r"^/.* keeps its image: ", code, last_line)


def kept_by_undo(difference: str) -> list[str]:
    """The files that a timed undo does not restore, if farmd answers without `kept_by_undo`."""
    keys = re.findall(r"(?m)^([\w.-]+): changed$", difference)
    return keys + ["farm.toml"] * ("\n\nThe servers keep their new addresses and names" in difference)


def is_confirmation(revision: Mapping[str, Any]) -> bool:
    """Whether the revision with this summary confirms the one before it.

    A stored revision has no field for that, and can gain none: each release must compute the same digest for it.
    """
    return bool(revision["why"] == f"revision {revision['number'] - 1} is confirmed")


def is_undo_note(note: str) -> bool:
    """Whether a version of shared paths undoes a rejected one. Release 8c51dd8b stores and passes on only its note."""
    return re.fullmatch(r"undoes \d+: check .+ failed on \S+", note) is not None


def cause_from_peer(failure: str) -> str:
    """Why a pass or resync has failed on a mirror's other node, without the subject that this node's error repeats.

    The agents of every release send each other that failure as one sentence.
    """
    return failure.removeprefix("the peer: ")
