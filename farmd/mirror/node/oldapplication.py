# SPDX-License-Identifier: Apache-2.0
"""Tells a primary whether the application of its module may still run on the other server.

Otherwise: 1. A primary is replaced while its farmd hangs, so nobody ends its application. 2. Its copy follows the new
primary, which hands the module back. 3. The old application remembers old data, and opens the new files by name.

Only modules go by this. To a mirror without one nobody says that an application has ended, and nobody asks.
"""

from __future__ import annotations

from farmd.base.lineformat import Message
from farmd.mirror.connection.control import KIND
from farmd.mirror.connection.peer import MirrorPeer
from farmd.mirror.protocol.commands import MirrorEventType

_KIND = "old-application"


class OldApplication:
    """An application that has used this node's directory, or the peer's, under an earlier mount."""

    def __init__(self, peer: MirrorPeer) -> None:
        self.may_run = True
        """From this agent's start, and from each promotion, until farmd says that it has ended."""
        self._peer = peer
        self._there_in: int | None = None
        """The session in which the peer has said that its own may run."""
        peer.handlers[_KIND] = self._hear

    @property
    def may_run_there(self) -> bool:
        """What the peer has said last over the present connection."""
        return self._peer.control is not None and self._there_in == self._peer.session

    def note(self, event: MirrorEventType) -> None:
        """Each handover needs a resync before it, so the peer hears in time."""
        if event is MirrorEventType.PRIMARY:
            self.may_run = True
        elif event is MirrorEventType.RESYNC_STARTED:
            self._tell()

    def has_ended(self) -> None:
        """farmd says so."""
        self.may_run = False
        self._tell()

    def _tell(self) -> None:
        self._peer.say({KIND: _KIND, "may_run": self.may_run})

    def _hear(self, message: Message) -> None:
        self._there_in = self._peer.session if message.get("may_run") is True else None
