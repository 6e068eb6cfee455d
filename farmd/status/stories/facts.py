# SPDX-License-Identifier: Apache-2.0
"""Reads from the events the facts by which `farmd.status.diagnosis.echoes` links a story to its cause. Pure."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from farmd.model.runtime.events import EventType, ModuleEventType
from farmd.model.storydata import StoryFacts
from farmd.status.stories.book import Draft, former_owners_of
from farmd.status.stories.moments import Moment

_SETTLED_MS = 10_000
"""A node that is back finds out within this time what has happened without it."""
_LEASE_MS = 1_000
"""A module may notice that its node is cut off a little before the lease ends."""


def plain_facts(kind: str, clocks: Mapping[str, int]) -> StoryFacts:
    """Return the facts of a story of which only the `kind` and the nodes' `clocks` are known."""
    return StoryFacts(
        kind=kind,
        clocks=dict(clocks),
        lasted_ms=None,
        noticed_ms=0,
        was_away=False,
        backends=[],
        needs=[],
        former_owners=[],
        subjects=[],
    )


def facts_of(
    draft: Draft,
    moments: Sequence[Moment],
    own: Sequence[Moment],
    clocks: Mapping[str, int],
    backends: Collection[str],
    booted_ms: int | None,
) -> StoryFacts:
    """Return the facts of the story `draft`.

    `moments` are all nodes' events during it, and `own` the author's, also before and after. `backends` are the
    services on one node that it may have left unserved. `booted_ms` is when the author was switched on, if just before.
    """
    events = draft.own_events(moments)
    takeovers = (moment for moment in events if moment.kind == ModuleEventType.TAKES_OVER)
    end_ms = _end_ms(draft, moments, own, has_one_owner=draft.module in backends)
    facts = plain_facts(draft.kind, clocks)
    facts["lasted_ms"] = None if end_ms is None else end_ms - draft.began_ms
    facts["was_away"] = draft.kind != EventType.MEMBER_FAILED and _was_away(draft, own, booted_ms)
    leavings = [moment for moment in events if moment.kind == ModuleEventType.SHARE and not moment.serves]
    if leavings or not draft.ordered:  # A drill, say, leaves nobody unserved.
        facts["backends"] = sorted(backends)
    if leavings and draft.module in backends:
        facts["noticed_ms"] = draft.began_ms - leavings[0].at_ms
    facts["needs"] = sorted({name for moment in events for name in moment.data.get("needs", ())})
    facts["former_owners"] = sorted({node for moment in takeovers for node in former_owners_of(moment)})
    return facts


def _end_ms(draft: Draft, moments: Sequence[Moment], own: Sequence[Moment], *, has_one_owner: bool) -> int | None:
    """Return when the story's module was served again, or its node was back; None if that is not known."""
    if draft.module:
        shares = [moment for moment in moments if (moment.kind, moment.module) == (ModuleEventType.SHARE, draft.module)]
        shares = [share for share in shares if has_one_owner or share.node in draft.nodes]
        ends = [share for share in shares[-1:] if share.serves]
    elif draft.kind == EventType.MEMBER_FAILED:
        ends = [moment for moment in own if moment.kind == EventType.MEMBER_JOINED and moment.member in draft.nodes]
    else:
        ends = [moment for moment in own if moment.kind == EventType.LEASE_REGAINED]
    return next((end.at_ms for end in ends if end.at_ms >= draft.began_ms), None)


def _was_away(draft: Draft, own: Sequence[Moment], booted_ms: int | None) -> bool:
    """Return whether the story began while its author was out of the cluster, or had not settled since its return."""
    since_boot = [moment for moment in own if booted_ms is None or moment.at_ms >= booted_ms]
    leases = [moment for moment in since_boot if moment.kind in (EventType.LEASE_LOST, EventType.LEASE_REGAINED)]
    for lease in [lease for lease in leases if lease.at_ms <= draft.began_ms + _LEASE_MS][-1:]:
        if lease.kind == EventType.LEASE_LOST or draft.began_ms - lease.at_ms < _SETTLED_MS:
            return True
    if booted_ms is None:
        return False
    before = [moment for moment in since_boot if moment.at_ms < draft.began_ms]
    if draft.module:
        return not any(moment.module == draft.module and moment.serves for moment in before)
    views = (moment for moment in before if moment.kind == EventType.VIEW_STARTED)
    return all(draft.began_ms - view.at_ms < _SETTLED_MS for view in views)
