# SPDX-License-Identifier: Apache-2.0
"""Reads from a story's events what happened to the replicas of mirrors. Pure."""

from __future__ import annotations

from collections.abc import Sequence

from farmd.base.findings.catalogue.roles import (
    BOTH_REPLICAS_NEW,
    REPLICA_DIFFERS,
    REPLICA_HALF_SYNCED,
    REPLICA_RESTORED,
    REPLICA_STALE,
    REPLICAS_DIVERGED,
)
from farmd.model.runtime.events import MirrorEventType, ModuleEventType
from farmd.status.stories.book import Draft
from farmd.status.stories.former_events import cause_of_refusal
from farmd.status.stories.moments import Moment

_REFUSALS = {
    REPLICA_STALE.code: "its replica is stale",
    REPLICA_RESTORED.code: "its replica was restored to an earlier moment",
    REPLICA_HALF_SYNCED.code: "its replica is half-synced",
    REPLICA_DIFFERS.code: "the last verify found that its replica differs from the other one",
    BOTH_REPLICAS_NEW.code: "its replica is new or was given up",
    REPLICAS_DIVERGED.code: "split brain",
}
"""A story's few words for the refusals whose own text is long."""


def has_caught_up(draft: Draft, moments: Sequence[Moment]) -> bool:
    """Return whether a resync of the story's replica has ended since the story began and since the last refusal."""
    events = [
        moment for moment in moments if moment.node == draft.nodes[0] and draft.module in (moment.module, moment.mirror)
    ]
    since_ms = max([draft.began_ms, *(moment.at_ms for moment in events if moment.kind == ModuleEventType.REFUSED)])
    return any(moment.kind == MirrorEventType.SECONDARY and moment.at_ms >= since_ms for moment in events)


def why_refused(refusal: Moment) -> str:
    """Return a short clause that says why the takeover in the `module.refused` event `refusal` was refused."""
    if (code := refusal.data.get("code")) is None:
        return refusal.cause or cause_of_refusal(refusal.text)
    # Only a refusal about the own half-synced replica says whether a snapshot of it is kept.
    is_of_peer = code == REPLICA_HALF_SYNCED.code and "kept" not in refusal.data["values"]
    return _REFUSALS[code] if code in _REFUSALS and not is_of_peer else str(refusal.data["why"])


def accepted_loss(draft: Draft, moments: Sequence[Moment]) -> tuple[str, ...]:
    """Return a sentence if an administrator has forced the story's node to be primary and accepted a loss; else ()."""
    for moment in draft.own_events(moments):
        if (word := moment.data.get("accept")) in ("stale", "inconsistent"):
            return (f"A person forced its start with --accept {word}, so writes of the other node may be missing",)
    return ()
