# SPDX-License-Identifier: Apache-2.0
"""Recognizes the sentences of peers, engines, agents and stored files of the first release, which have no codes.

No other code may read a sentence. This file can go when that release can no longer be upgraded from.
"""

from __future__ import annotations

import re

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


def is_unreachable_gateway(problem: ProblemData) -> bool:
    """Whether a peer says that its gateway does not answer."""
    return "code" not in problem and "the gateway " in problem["text"] and " does not answer on " in problem["text"]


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


def is_refused_takeover(text: str) -> bool:
    """Whether an event `module.refused` without the value `verb` tells of a takeover."""
    return "cannot take over" in text
