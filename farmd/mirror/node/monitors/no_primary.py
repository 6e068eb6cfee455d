# SPDX-License-Identifier: Apache-2.0
"""Publishes the event `mirror.no-primary` once when the peer stops being primary, or is lost while it is primary.

A short loss of the connection is not reported: each failed resync ends the connection, and the nodes reconnect at once.
"""

from __future__ import annotations

import asyncio

from farmd.mirror.node.context import AgentContext
from farmd.mirror.protocol.commands import PublishEvent
from farmd.mirror.protocol.events import MirrorInput, PeerLost, PeerSaid
from farmd.mirror.protocol.messages import Hello, Resigned
from farmd.mirror.protocol.state import MirrorPhase
from farmd.model.runtime.events import MirrorEventType


class PrimaryMonitor:
    """Notices that the peer has stopped being primary, or has stayed away for `peer_timeout_s`."""

    def __init__(self, agent: AgentContext) -> None:
        self._agent = agent
        self._had_primary = False
        """The peer has said that it is primary. This node has not yet published `no-primary`, nor taken over."""
        self._news = ""
        """The part of the event's text that says what became of the primary. It is kept until the phase is WAITING."""

    def observe(self, event: MirrorInput | None) -> None:
        """Track whether the peer is still primary, and publish the event `no-primary` when it has stopped or stays
        away.

        Call this method after the state machine has handled `event`.
        """
        message = event.message if isinstance(event, PeerSaid) else None
        if self._agent.core.phase is MirrorPhase.PRIMARY:
            self._had_primary, self._news = False, ""
        elif isinstance(message, Hello) and message.primary:
            self._had_primary, self._news = True, ""
        elif isinstance(message, Hello | Resigned):
            self._report("has stopped being primary:")
        elif isinstance(event, PeerLost):
            asyncio.get_running_loop().call_later(self._agent.config.peer_timeout_s, self._report_loss, event.session)
        elif self._news:
            self._report(self._news)

    def _report_loss(self, session: int) -> None:
        """Report that the primary is unreachable, unless the peer has connected again since `session`."""
        if self._agent.peer.session == session:  # The peer has not connected again.
            self._report("was primary, and cannot be reached: if it is down,")

    def _report(self, news: str) -> None:
        """Publish `no-primary` if the peer was primary, but not before this node's phase is WAITING.

        `news` is the part of the event's text that says what became of the peer.
        """
        self._news = news if self._had_primary else ""
        if self._news and self._agent.core.phase is MirrorPhase.WAITING:
            self._had_primary, self._news = False, ""
            text = f"node {self._agent.config.other} {news} nobody serves until a node is promoted"
            self._agent.publish_event(PublishEvent(MirrorEventType.NO_PRIMARY, text, {}))
