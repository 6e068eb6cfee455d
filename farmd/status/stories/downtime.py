# SPDX-License-Identifier: Apache-2.0
"""When a module's clients began to wait, and whether they had to wait again within one story. Pure."""

from __future__ import annotations

from collections.abc import Container, Sequence

from farmd.model.runtime.events import EventType, MirrorEventType, ModuleEventType
from farmd.status.stories.book import MIRROR_ENDS, UNWATCHED, Draft
from farmd.status.stories.moments import Moment, span

_NEAR_MS = 2_000
"""A mirror's end is the cause if it is this close to the module's own event, before or after it."""
_MEMBERSHIP = (EventType.MEMBER_FAILED, EventType.MEMBER_JOINED, EventType.MEMBER_LEFT)


def mirror_end(draft: Draft, at_ms: int, moments: Sequence[Moment]) -> Moment | None:
    """Return the mirror event that took the module's files away on the story's node near `at_ms`; None if none did."""
    mirror_events = (moment for moment in moments if (moment.node, moment.mirror) == (draft.nodes[0], draft.module))
    return next(
        (moment for moment in mirror_events if moment.kind in MIRROR_ENDS and abs(moment.at_ms - at_ms) < _NEAR_MS),
        None,
    )


def is_noticed_late(end: Moment | None) -> bool:
    """Return whether clients may already have waited before `end`, the event that took a mirror's files away.

    That is so if the agent hung or held writes, or no farmd saw it end. False if `end` is None.
    """
    after_a_wait = (MirrorEventType.PROCESS_HANGS, MirrorEventType.STEPPED_DOWN)
    return end is not None and (end.kind in after_a_wait or bool(end.data.get(UNWATCHED)))


def outage(lasted_ms: int, *, is_longer: bool) -> str:
    """Format the length of an outage; with "at least" if it began earlier than any event says (`is_longer`)."""
    return f"at least {span(lasted_ms)}" if is_longer else span(lasted_ms)


def silent_since(draft: Draft, moments: Sequence[Moment]) -> int | None:
    """Return when the other nodes last heard the story's node, if they had lost it before the story
    began; else None.
    """
    membership = [moment for moment in moments if moment.kind in _MEMBERSHIP and moment.member in draft.nodes]
    last = next((moment for moment in reversed(membership) if moment.at_ms <= draft.began_ms), None)
    if last is None or last.kind != EventType.MEMBER_FAILED:
        return None
    for event in moments:
        if (event.node, event.kind) == (
            last.node,
            EventType.FAILOVER_DONE,
        ) and 0 <= event.at_ms - last.at_ms < _NEAR_MS:
            return event.at_ms - event.failover_ms
    return last.at_ms


def left_before_asked(draft: Draft, moments: Sequence[Moment], owners: Container[str]) -> list[int]:
    """Return when the last of a module's former `owners` dropped out of the cluster, as a list of one time in ms.

    The list is empty unless that was before the story's node asked for the module, and the owner had not joined again.
    """
    earlier = [moment for moment in moments if moment.node == draft.nodes[0] and moment.at_ms <= draft.began_ms]
    asked_ms = max(
        (moment.at_ms for moment in earlier if (moment.kind, moment.module) == (ModuleEventType.ASKS, draft.module)),
        default=0,
    )
    membership = [moment for moment in earlier if moment.kind in _MEMBERSHIP and moment.member in owners]
    return [
        moment.at_ms for moment in membership[-1:] if moment.kind != EventType.MEMBER_JOINED and moment.at_ms < asked_ms
    ]


def repeated_failures(draft: Draft, moments: Sequence[Moment]) -> tuple[str, ...]:
    """Return a sentence on the module's later failures in this story, after it had served again; () if none."""
    causes, serves = [], False
    for moment in draft.own_events(moments):
        if moment.kind == ModuleEventType.SHARE:
            if serves and not moment.serves:
                causes.append((mirror_end(draft, moment.at_ms, moments) or moment).cause)
            serves = moment.serves
        elif moment.kind == ModuleEventType.HANDS_OVER or (moment.kind.endswith("_requested") and not moment.cause):
            serves = False  # What follows a command or a drain is not a failure.
    if not causes:
        return ()
    return (f"It failed {len(causes) + 1} times in all, later because {', and because '.join(dict.fromkeys(causes))}",)
