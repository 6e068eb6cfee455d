# SPDX-License-Identifier: Apache-2.0
"""Decides which nodes this node asks for their status, and what it means if they give none. Pure.

While all is well it asks its two neighbours in the ring of the nodes. Two, so that it can tell at which end a fault
lies. And both neighbours, so that the node which stands in for the verdict's reporter knows of that one's fault itself.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Any

from farmd.base.findings.catalogue import unasked
from farmd.base.findings.catalogue.probes import LARGE_PACKETS_LOST
from farmd.base.findings.finding import Finding
from farmd.base.phrases import duration
from farmd.config.farm.values import API_PORT

PATIENCE_S = 30.0
"""As long as the engine waits for a farmd that is restarted or upgraded on an overloaded server."""
SKEW_S = 60.0
"""Clocks may differ by so much."""


class Obstacle(StrEnum):
    """Why a node has given no status."""

    NOT_LISTENING = "not-listening"
    SILENT = "silent"
    HANGS = "hangs"
    LARGE_PACKETS = "large-packets"
    """It has given its status only in small segments."""
    CERTIFICATE = "certificate"
    CLOCK = "clock"
    OTHER = "other"


_KINDS = {
    Obstacle.NOT_LISTENING: unasked.UNASKED_NOT_LISTENING,
    Obstacle.SILENT: unasked.UNASKED_SILENT,
    Obstacle.HANGS: unasked.UNASKED_HANGS,
    Obstacle.CERTIFICATE: unasked.UNASKED_CERTIFICATE,
    Obstacle.CLOCK: unasked.UNASKED_CLOCK,
}


@dataclass(frozen=True, slots=True)
class PeerReply:
    """The outcome of one request for a node's status."""

    obstacle: Obstacle | None = None
    cause: str = ""
    ahead_s: float | None = None
    """How far its clock is ahead of this node's. A refusal tells that, too."""
    misses_me: bool = False
    """Its last request for this node's status has failed."""
    about_me: Mapping[str, Any] | None = None
    """The values of its finding that this node cannot be asked."""


class PeerRecord:
    """The last reply of each node that this node asks."""

    def __init__(self, me: str, refused_beyond_s: float, slack: int = 1) -> None:
        """Nodes whose clocks differ by more than `refused_beyond_s` refuse each other. `slack` is the timing's."""
        self._me = me
        self._refused_beyond_s = refused_beyond_s
        self._patience_s = PATIENCE_S * slack
        self._replies: dict[str, PeerReply] = {}
        self._failing_since_s: dict[str, float] = {}

    @property
    def failing(self) -> list[str]:
        """The nodes whose last request has failed."""
        return sorted(self._failing_since_s)

    @property
    def is_calm(self) -> bool:
        """Whether this node and those that it asks get each other's status."""
        return not self._failing_since_s and not any(reply.misses_me for reply in self._replies.values())

    @property
    def far_clocks_s(self) -> dict[str, float]:
        """The nodes that have refused for the difference of the clocks, and how far theirs are ahead."""
        refusals = ((node, reply) for node, reply in self._replies.items() if reply.obstacle is Obstacle.CLOCK)
        return {node: reply.ahead_s for node, reply in refusals if reply.ahead_s is not None}

    def to_ask(self, ring: Sequence[str], doubted: Collection[str]) -> list[str]:
        """Return the nodes to ask now. `ring` has the others that send heartbeats, beginning with the next one.

        `doubted` are nodes that have failed another request.
        """
        wanted = {*ring[:1], *ring[-1:], *doubted, *self._failing_since_s}
        return [node for node in ring if node in wanted]

    def record(self, replies: Mapping[str, PeerReply], asked_s: float) -> None:
        """Replace all replies with those to the requests that began at `asked_s`."""
        since_s = {}
        for node, reply in replies.items():
            if reply.obstacle is None:
                continue
            # Once is no proof of lost packets: a node may recover between the request in large segments and the next.
            before = self._replies.get(node, reply)
            goes_on = (before.obstacle is Obstacle.LARGE_PACKETS) == (reply.obstacle is Obstacle.LARGE_PACKETS)
            since_s[node] = self._failing_since_s.get(node, asked_s) if goes_on else asked_s
        self._replies, self._failing_since_s = dict(replies), since_s

    def findings(self, now_s: float) -> Iterator[Finding]:
        """Yield the findings about wrong clocks, and about nodes that have given no status for long."""
        yield from self._clock_findings()
        unanswered = {}
        for node, since_s in sorted(self._failing_since_s.items()):
            if now_s - since_s < self._patience_s:
                continue
            if self._replies[node].obstacle is Obstacle.LARGE_PACKETS:
                yield LARGE_PACKETS_LOST(peer=sorted([self._me, node]))
            else:
                unanswered[node] = self._replies[node]
        yield from self._unasked_findings(unanswered)
        # A node that can ask, but not be asked, learns that only from the others.
        for reply in self._replies.values():
            if reply.about_me is not None:
                yield _unasked(self._me, reply.about_me.get("obstacle", ""), reply.about_me.get("cause", ""))
                break

    def _unasked_findings(self, unanswered: Mapping[str, PeerReply]) -> Iterator[Finding]:
        """Yield a finding for each of the nodes `unanswered`, or one about this node if it is the likelier cause."""
        fails_with_all = len(self._failing_since_s) == len(self._replies) > 1
        obstacles = {reply.obstacle for reply in self._replies.values()}
        if unanswered and fails_with_all and obstacles.isdisjoint({Obstacle.NOT_LISTENING, Obstacle.LARGE_PACKETS}):
            cause = next(iter(unanswered.values())).cause
            yield unasked.ASKS_NOBODY(server=self._me, others=self.failing, cause=cause)
            return
        for node, reply in unanswered.items():
            yield _unasked(node, reply.obstacle or "", reply.cause)

    def _clock_findings(self) -> Iterator[Finding]:
        """Yield a finding for each clock that differs from two which agree, or else for each pair that differs."""
        ahead_s = {node: reply.ahead_s for node, reply in self._replies.items() if reply.ahead_s is not None}
        differing = {node: seconds for node, seconds in sorted(ahead_s.items()) if abs(seconds) > SKEW_S}
        if len(differing) < len(ahead_s):
            for node, seconds in differing.items():
                yield self._wrong_clock(node, seconds)
        elif len(differing) > 1 and max(differing.values()) - min(differing.values()) <= SKEW_S:
            yield self._wrong_clock(self._me, -next(iter(differing.values())))
        else:
            for node, seconds in differing.items():
                kind = unasked.CLOCKS_FAR_APART if abs(seconds) > self._refused_beyond_s else unasked.CLOCKS_APART
                yield kind(peer=sorted([self._me, node]), offset=_rounded(seconds))

    def _wrong_clock(self, node: str, ahead_s: float) -> Finding:
        kind = unasked.CLOCK_FAR_WRONG if abs(ahead_s) > self._refused_beyond_s else unasked.CLOCK_WRONG
        return kind(peer=node, offset=_rounded(ahead_s), direction="ahead of" if ahead_s > 0 else "behind")


def _unasked(node: str, obstacle: Any, cause: object) -> Finding:
    return _KINDS.get(obstacle, unasked.NODE_UNASKED)(peer=node, obstacle=obstacle, cause=cause, port=API_PORT)


def _rounded(offset_s: float) -> str:
    """Return the size of a clock's offset, so coarse that all nodes use the same words."""
    step_s = 10 if abs(offset_s) < 3000 else 60 if abs(offset_s) < 80000 else 3600
    return duration(step_s * round(abs(offset_s) / step_s))
