# SPDX-License-Identifier: Apache-2.0
"""Reports to a primary whether the application of its module may still run on the other server.

The module must not be handed over to that server meanwhile. Otherwise:

1. Node 1 is replaced as primary while its farmd hangs, so its application keeps running.
2. Node 1 is resynced and gets the module back. The old application writes outdated data from its memory into the files.

Only mirrors of a module use this. For other mirrors `might_run` stays true, and has no effect.
"""

from __future__ import annotations

from farmd.mirror.connection.peer import MirrorPeer
from farmd.mirror.node.peer_messages import OldApplicationState
from farmd.model.runtime.events import MirrorEventType


class OldApplication:
    """An application that has used this node's directory, or the peer's, under an earlier mount."""

    def __init__(self, peer: MirrorPeer) -> None:
        self.might_run = True
        """True from this agent's start and from each promotion, until farmd says that the application has ended."""
        self._peer = peer
        self._said_in_session: int | None = None
        """The number of the control connection over which the peer has said that its old application may still run."""
        peer.handlers |= OldApplicationState.handled_by(self._on_peer_state)

    @property
    def might_run_there(self) -> bool:
        """Whether the peer's last report over the present connection says that its old application may still run."""
        return self._peer.control is not None and self._said_in_session == self._peer.session

    def on_mirror_event(self, event: MirrorEventType) -> None:
        """Note at a promotion that this node's application may run, and send the peer that flag when a resync starts.

        A resync precedes every handover. Other events are ignored.
        """
        if event is MirrorEventType.PRIMARY:
            self.might_run = True
        elif event is MirrorEventType.RESYNC_STARTED:
            self._notify_peer()

    def mark_ended(self) -> None:
        """Record that the application on this node has ended, and tell the peer."""
        self.might_run = False
        self._notify_peer()

    def _notify_peer(self) -> None:
        self._peer.send_message(OldApplicationState(self.might_run).encode())

    def _on_peer_state(self, message: OldApplicationState) -> None:
        self._said_in_session = self._peer.session if message.may_run else None
