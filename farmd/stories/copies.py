# SPDX-License-Identifier: Apache-2.0
"""What the events of a story say about the copies of mirrors. Pure."""

from __future__ import annotations

from collections.abc import Sequence

from farmd.findings.legacy import is_refused_takeover
from farmd.stories.book import TAKEOVER, UNSERVED_MS, Draft
from farmd.stories.moments import Moment


def has_caught_up(draft: Draft, moments: Sequence[Moment]) -> bool:
    """Whether a resync of the draft's copy has ended since the story began, and since the last refused takeover."""
    own = [one for one in moments if one.node == draft.nodes[0] and draft.module in (one.module, one.mirror)]
    since_ms = max([draft.began_ms, *(one.at_ms for one in own if one.kind == "module.refused")])
    return any(one.kind == "mirror.secondary" and one.at_ms >= since_ms for one in own)


def not_taken_over(moments: Sequence[Moment]) -> list[str]:
    """The mirrors that have lost their primary, and got no other without a person.

    `moments` are those of the nodes that are left.
    """
    lost = {one.mirror for one in moments if one.kind == "mirror.no-primary"}
    lost |= {one.module for one in moments if one.kind == "module.refused" and _is_of_promotion(one)}
    # Of all takeovers, only that of a mirror module says for how long nobody was primary.
    lost |= {one.module for one in moments if one.kind == TAKEOVER and UNSERVED_MS in one.data}
    ordered = {one.module for one in moments if one.kind == "module.prim_requested"}
    return sorted(lost - ({one.mirror for one in moments if one.kind == "mirror.primary"} - ordered))


def _is_of_promotion(refusal: Moment) -> bool:
    return refusal.data["verb"] == "promote" if "verb" in refusal.data else is_refused_takeover(refusal.text)


def accepted_loss(draft: Draft, moments: Sequence[Moment]) -> str:
    """A sentence if a person has made the draft's node primary and accepted a loss; else ""."""
    for one in moments:
        is_own = (one.node, one.module) == (draft.nodes[0], draft.module) and one.at_ms >= draft.began_ms
        if is_own and (word := one.data.get("accept")) in ("stale", "inconsistent"):
            return f" A person forced its start with --accept {word}, so writes of the other server may be missing."
    return ""
