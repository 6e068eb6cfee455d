# SPDX-License-Identifier: Apache-2.0
"""When a module's clients began to wait, and whether they had to wait again within one story. Pure."""

from __future__ import annotations

from collections.abc import Container, Sequence

from farmd.model.events import EventType, MirrorEventType, ModuleEventType
from farmd.stories.book import MIRROR_ENDS, UNWATCHED, Draft
from farmd.stories.moments import Moment, span

_NEAR_MS = 2_000
"""A mirror's end is the cause if it is this close to the module's own event, before or after it."""
_MEMBERSHIP = (EventType.MEMBER_FAILED, EventType.MEMBER_JOINED, EventType.MEMBER_LEFT)


def mirror_end(draft: Draft, at_ms: int, moments: Sequence[Moment]) -> Moment | None:
    """The event that took the module's files away on the draft's node at about `at_ms`; None if none did."""
    own = (one for one in moments if (one.node, one.mirror) == (draft.nodes[0], draft.module))
    return next((one for one in own if one.kind in MIRROR_ENDS and abs(one.at_ms - at_ms) < _NEAR_MS), None)


def is_noticed_late(end: Moment | None) -> bool:
    """Whether clients may have waited before this event: the agent hung or held writes, or no farmd saw its end."""
    after_a_wait = (MirrorEventType.PROCESS_HANGS, MirrorEventType.STEPPED_DOWN)
    return end is not None and (end.kind in after_a_wait or bool(end.data.get(UNWATCHED)))


def outage(lasted_ms: int, *, is_longer: bool) -> str:
    """The length of an outage. `is_longer`: it began earlier than any event says."""
    return f"at least {span(lasted_ms)}" if is_longer else span(lasted_ms)


def silent_since(draft: Draft, moments: Sequence[Moment]) -> int | None:
    """When the others last heard the draft's node, if they had lost it before the story began; else None."""
    about = [one for one in moments if one.kind in _MEMBERSHIP and one.member in draft.nodes]
    last = next((one for one in reversed(about) if one.at_ms <= draft.began_ms), None)
    if last is None or last.kind != EventType.MEMBER_FAILED:
        return None
    for one in moments:
        if (one.node, one.kind) == (last.node, EventType.FAILOVER_DONE) and 0 <= one.at_ms - last.at_ms < _NEAR_MS:
            return one.at_ms - one.failover_ms
    return last.at_ms


def left_before_asked(draft: Draft, moments: Sequence[Moment], owners: Container[str]) -> list[int]:
    """When one of `owners` dropped out of the farm, if the draft's node then had to ask it for the module; else []."""
    own = [one for one in moments if one.node == draft.nodes[0] and one.at_ms <= draft.began_ms]
    asked_ms = max(
        (one.at_ms for one in own if (one.kind, one.module) == (ModuleEventType.ASKS, draft.module)), default=0
    )
    about = [one for one in own if one.kind in _MEMBERSHIP and one.member in owners]
    return [one.at_ms for one in about[-1:] if one.kind != EventType.MEMBER_JOINED and one.at_ms < asked_ms]


def again(draft: Draft, moments: Sequence[Moment]) -> tuple[str, ...]:
    """A sentence if the module failed again in this story, after it had served again."""
    causes, serves = [], False
    for one in draft.own(moments):
        if one.kind == ModuleEventType.SHARE:
            if serves and not one.serves:
                causes.append((mirror_end(draft, one.at_ms, moments) or one).cause)
            serves = one.serves
        elif one.kind == ModuleEventType.HANDS_OVER or (one.kind.endswith("_requested") and not one.cause):
            serves = False  # What follows a command or a drain is not a failure.
    if not causes:
        return ()
    return (f"It failed {len(causes) + 1} times in all, later because {', and because '.join(dict.fromkeys(causes))}",)
