# SPDX-License-Identifier: Apache-2.0
"""Finds the stories that only follow from another one: its echoes. Pure.

It goes by each story's `facts`. A story of release 7227c079 has none, and is neither cause nor echo.
`docs/design/stories.md` has the rules.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from datetime import datetime
from math import inf

from farmd.base.clock import utc_of_s
from farmd.model.runtime.events import EventType, ModuleEventType
from farmd.model.storydata import WHOLE_CLUSTER, StoryData, VerdictNews, with_sentences

_SAME_MS = 2_000
"""Two nodes may notice the same thing in either order."""
_NOTICED_MS = 20_000
"""Checks notice a failure within this time, and so does an application that has lost its database."""
_JUDGED_MS = 60_000
"""The same for the verdict, which waits for enough clients."""
_TAKEN_MS = 30_000
"""A takeover begins within this time after the former owner has let go."""
_BOOT_MS = 120_000
_LONGEST_MS = 600_000
_NEIGHBOURS = 100
"""A cause is looked for among this many stories before and after its echo."""
_MOST_TOLD = 5
_OF_NODES = (EventType.MEMBER_FAILED, EventType.LEASE_LOST)


def linked(stories: Iterable[StoryData]) -> list[StoryData]:
    """Return `stories` in the order in which they began. Each echo names its first cause in `echo_of`."""
    ordered = sorted(stories, key=_common_ms)
    known = {story["id"] for story in ordered}
    with_facts = [story for story in ordered if "facts" in story]
    causes: dict[str, str] = {}
    for place, story in enumerate(with_facts):
        if story.get("echo_of") in known:
            causes[story["id"]] = story["echo_of"]
        elif not story["ordered"] or story["facts"]["kind"] == ModuleEventType.TAKES_OVER:
            cause = _cause_of(story, with_facts[max(place - _NEIGHBOURS, 0) : place + _NEIGHBOURS], causes)
            if cause is not None and _root(cause["id"], causes) != story["id"]:
                causes[story["id"]] = cause["id"]
    return [{**story, "echo_of": _root(story["id"], causes)} if story["id"] in causes else story for story in ordered]


def last_cause(stories: Sequence[StoryData]) -> StoryData | None:
    """Return the newest of the linked `stories` that is no echo of another among them.

    A drill moves nothing, so it comes last only if there is no other story. One ends each move to a spare.
    """
    known = {story["id"] for story in stories}
    causes = [story for story in stories if story.get("echo_of") not in known]
    moves = [story for story in causes if not _is_drill(story)]
    return (moves or causes)[-1] if causes else None


def echoes_of(ident: str, stories: Iterable[StoryData]) -> list[StoryData]:
    """Return those of the linked `stories` that follow from the story `ident`."""
    return [story for story in stories if story.get("echo_of") == ident]


def is_told_by_cause(story: StoryData) -> bool:
    """Return whether `story` is an echo that needs no message of its own. A takeover says how long clients waited."""
    is_stuck = story["is_over"] and story["needs_help"]
    return "echo_of" in story and not is_stuck and story["facts"]["kind"] != ModuleEventType.TAKES_OVER


def as_message(story: StoryData, stories: Sequence[StoryData]) -> StoryData:
    """Return `story` as people get it: after its cause, or before its echoes, among the linked `stories`."""
    sentences, lasting = story["sentences"], story["lasting"]
    cause = next((other for other in stories if other["id"] == story.get("echo_of")), None)
    # A takeover names its cause itself, and good news comes first.
    if cause is not None and story["facts"]["kind"] not in (ModuleEventType.TAKES_OVER, VerdictNews.OVER):
        return with_sentences(story, [cause["sentences"][0], *sentences[:lasting]], sentences[lasting:])
    followed = list(dict.fromkeys(echo["sentences"][0] for echo in echoes_of(story["id"], stories)))
    told = [f"Then: {sentence}" for sentence in followed[:_MOST_TOLD]]
    told += [f"And {len(followed) - _MOST_TOLD} more"] if followed[_MOST_TOLD:] else []
    return with_sentences(story, sentences[:lasting], [*sentences[lasting:], *told])


def after_ms(story: StoryData, earlier: StoryData) -> int:
    """Return how long after `earlier` the `story` began, however wrong the clocks of their authors were."""
    own, other = _clocks(story), _clocks(earlier)
    # Each knows how far some clocks were ahead of its own. Any clock that both know will do.
    node = next((node for node in (_author(earlier), _author(story), *own) if node in own and node in other), "")
    return _at_ms(story) + own.get(node, 0) - _at_ms(earlier) - other.get(node, 0)


def began_ms(story: StoryData, node: str) -> int:
    """Return when `story` began by the clock of `node`, as far as that is known."""
    return _at_ms(story) + _clocks(story).get(node, 0)


def began_at(story: StoryData, node: str) -> str:
    """Return `began_ms` in RFC 3339."""
    return utc_of_s(began_ms(story, node) / 1000)


def _is_drill(story: StoryData) -> bool:
    return story["ordered"] and "facts" in story and story["facts"]["kind"] == ModuleEventType.TRIAL_REQUESTED


def _common_ms(story: StoryData) -> int:
    """Return when `story` began by the clock of most nodes. Of two the later counts, so no new story looks old."""
    clocks = sorted(_clocks(story).values())
    return _at_ms(story) + clocks[len(clocks) // 2]


def _at_ms(story: StoryData) -> int:
    return round(datetime.fromisoformat(story["at"]).timestamp() * 1000)


def _clocks(story: StoryData) -> dict[str, int]:
    return (story["facts"]["clocks"] if "facts" in story else {}) | {_author(story): 0}


def _author(story: StoryData) -> str:
    return story["id"].rpartition("-")[0]


def _root(ident: str, causes: dict[str, str]) -> str:
    passed = set()
    while ident in causes and ident not in passed:
        passed.add(ident)
        ident = causes[ident]
    return ident


def _cause_of(story: StoryData, stories: Sequence[StoryData], causes: dict[str, str]) -> StoryData | None:
    """Return the story from which `story` follows. `causes` has the links of the earlier `stories`, by id."""
    kind = story["facts"]["kind"]
    if kind in (EventType.MEMBER_FAILED, VerdictNews.FAULT):
        return None
    others = [other for other in reversed(stories) if other is not story]
    if kind == VerdictNews.OVER:
        return _fault_that_ended(story, others, causes)
    was_away = story["facts"]["was_away"] and kind != ModuleEventType.TAKES_OVER
    if was_away and (loss := _loss_of_own_node(story, others)):
        return loss
    near = [other for other in others if abs(after_ms(story, other)) < _LONGEST_MS]
    if kind == ModuleEventType.TAKES_OVER:
        return _end_of_former_owner(story, near)
    return _missed_backend(story, near, causes)


def _lasted_ms(story: StoryData) -> float:
    lasted_ms = story["facts"]["lasted_ms"]
    return inf if lasted_ms is None else lasted_ms


def _loss_of_own_node(story: StoryData, others: Sequence[StoryData]) -> StoryData | None:
    """Return the story of the loss of the node that tells `story`, while it was away or just after its return."""
    for kind in _OF_NODES:  # The other nodes saw more.
        for other in others:
            is_of_node = other["facts"]["kind"] == kind and _author(story) in other["nodes"]
            if is_of_node and -_SAME_MS < after_ms(story, other) < _lasted_ms(other) + _BOOT_MS:
                return other
    return None


def _end_of_former_owner(takeover: StoryData, others: Sequence[StoryData]) -> StoryData | None:
    """Return the story that tells how the node before the `takeover` was lost, or gave the module up."""
    ends = []
    for other in others:
        if set(other["nodes"]).isdisjoint(takeover["facts"]["former_owners"]):
            continue
        is_loss = other["facts"]["kind"] in _OF_NODES
        since_ms = after_ms(takeover, other)
        if (is_loss or other["about"] == takeover["about"]) and -_SAME_MS < since_ms < _lasted_ms(other) + _SAME_MS:
            ends.append((not is_loss, abs(since_ms), other))
    recent = [end for end in ends if end[1] < _TAKEN_MS] or ends
    return min(recent, key=lambda end: end[:2])[2] if recent else None


def _missed_backend(story: StoryData, others: Sequence[StoryData], causes: dict[str, str]) -> StoryData | None:
    """Return the story in which a service on one node, such as a database, went away just as `story` began."""
    facts = story["facts"]
    is_verdict = story["about"] == WHOLE_CLUSTER
    if not is_verdict and not facts["kind"].startswith(("module.", "service.")):
        return None
    if not is_verdict and story["about"] == ", ".join(story["nodes"]):
        return None
    own = set(facts["subjects"]) if is_verdict else {story["about"]}
    for other in others:
        missed = set(other["facts"]["backends"]) - own
        if facts["backends"]:  # Two databases that fail together need not depend on each other.
            missed &= set(facts["needs"])
        if not missed:
            continue
        since_ms = after_ms(story, other) - facts["noticed_ms"] + other["facts"]["noticed_ms"]
        away_ms = max(_away_ms(backend, other, others) for backend in missed) + other["facts"]["noticed_ms"]
        # A database that hangs is found out no sooner than its clients are.
        earliest_ms = -min(_NOTICED_MS, max(_lasted_ms(story), _SAME_MS))
        if not earliest_ms < since_ms < away_ms + _NOTICED_MS:
            continue
        is_prompt = since_ms < (_JUDGED_MS if is_verdict else _NOTICED_MS)
        if is_prompt or not missed.isdisjoint(facts["needs"]):
            return other
        root = _root(other["id"], causes)
        fellows = (fellow for fellow in others if fellow["about"] in own and fellow["id"] in causes)
        if since_ms < away_ms + _SAME_MS and any(_root(fellow["id"], causes) == root for fellow in fellows):
            return other
    return None


def _away_ms(backend: str, cause: StoryData, stories: Sequence[StoryData]) -> float:
    """Return how long after the beginning of `cause` the service `backend` was served again; infinity if it was not."""
    ends_ms = (after_ms(story, cause) + _lasted_ms(story) for story in stories if story["about"] == backend)
    return min((end_ms for end_ms in ends_ms if end_ms > 0), default=inf)


def _fault_that_ended(news: StoryData, others: Sequence[StoryData], causes: dict[str, str]) -> StoryData | None:
    """Return the failover whose end `news` tells. None if only the verdict has told of that fault."""
    subjects = set(news["facts"]["subjects"])
    earlier = [other for other in others if after_ms(news, other) > 0]
    for other in earlier:
        is_loss = other["facts"]["kind"] == EventType.MEMBER_FAILED and not subjects.isdisjoint(other["nodes"])
        if is_loss and after_ms(news, other) < _lasted_ms(other) + _LONGEST_MS:
            return other
    for other in earlier:
        if other["about"] == WHOLE_CLUSTER and not subjects.isdisjoint(other["facts"]["subjects"]):
            is_echo = other["id"] in causes and other["facts"]["kind"] != VerdictNews.OVER
            return other if is_echo else None
        if other["about"] in subjects and not other["ordered"]:
            return other if after_ms(news, other) < _lasted_ms(other) + _LONGEST_MS else None
    return None
