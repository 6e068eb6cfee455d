# SPDX-License-Identifier: Apache-2.0
"""Keeps what a verify has found for the status of both nodes, until the copies are known to be equal again."""

from __future__ import annotations

from farmd.base.lineformat import Message
from farmd.config.mirrorfile import MirrorConfig
from farmd.mirror.connection.control import KIND
from farmd.mirror.connection.peer import MirrorPeer

_KIND = "verified"


class LastVerify:
    """The finding of the last verify on either node. It is kept in memory only."""

    def __init__(self, config: MirrorConfig, peer: MirrorPeer) -> None:
        self._config, self._peer = config, peer
        self._differences = self._not_compared = 0
        self._unreadable_on = 0
        """The node whose disk could not read some files while it was primary; 0: none."""
        peer.handlers[_KIND] = self._take

    def note(self, differences: int = 0, not_compared: int = 0, *, has_disk_errors: bool = False) -> None:
        """This primary has compared everything, and this much is left unequal. Tell the peer."""
        message: Message = {KIND: _KIND, "differences": differences, "not_compared": not_compared}
        message["unreadable_on"] = self._config.node if has_disk_errors else 0
        self._take(message)
        self._peer.say(message)

    def _take(self, message: Message) -> None:
        self._differences, self._not_compared = int(message["differences"]), int(message["not_compared"])
        self._unreadable_on = int(message["unreadable_on"])

    def trouble(self, *, in_sync: bool) -> str:
        """The finding in words; "" if there is none. It has advice only `in_sync`: else verify and swap are refused."""
        if not (self._differences or self._not_compared):
            return ""
        found = f"the last verify found {self._differences} differences"
        found += f", and could not compare {self._not_compared} names" * bool(self._not_compared)
        step = (
            f"`farmctl mirror verify {self._config.name}` on the primary names them. "
            "farmd cannot know which copy is right: --repair and resync overwrite the secondary's"
        )
        if node := self._unreadable_on:
            found += f"; the disk of node {node} could not read some files"
            step = (
                f"Do not resync from node {node}. If it is primary, run `farmctl mirror swap {self._config.name}` "
                f"there. Then run `farmctl mirror verify {self._config.name} --repair` on the other node"
            )
        return f"{found}. {step}" if in_sync else found
