# SPDX-License-Identifier: Apache-2.0
"""Keeps what a verify has found for the status of both nodes, until the copies are known to be equal again."""

from __future__ import annotations

import json
from contextlib import suppress
from pathlib import Path

from farmd.base.durable import replace_file
from farmd.base.lineformat import Message
from farmd.config.mirrorfile import MirrorConfig
from farmd.mirror.connection.control import KIND
from farmd.mirror.connection.peer import MirrorPeer
from farmd.mirror.protocol.generation import History

_KIND = "verified"
FILE = "verified"
"""This file in the mirror's folder keeps the finding over a restart."""


class LastVerify:
    """The finding of the last verify on either node."""

    def __init__(self, config: MirrorConfig, peer: MirrorPeer, folder: Path) -> None:
        self._config, self._peer, self._file = config, peer, folder / FILE
        self.differences = self._not_compared = 0
        self._unreadable_on = 0
        """The node whose disk could not read some files while it was primary; 0: none."""
        with suppress(OSError, ValueError, LookupError):
            self._read(json.loads(self._file.read_bytes()))
        peer.handlers[_KIND] = self._take

    def note(self, differences: int = 0, not_compared: int = 0, *, has_disk_errors: bool = False) -> None:
        """Keep what this primary's verify or full comparison has found, even an unfinished verify. Tell the peer."""
        message: Message = {KIND: _KIND, "differences": differences, "not_compared": not_compared}
        message["unreadable_on"] = self._config.node if has_disk_errors else 0
        self._take(message)
        self._peer.say(message)

    def _take(self, message: Message) -> None:
        self._read(message)
        with suppress(OSError):  # as on a full disk; this run still knows the finding
            if self.differences or self._not_compared:
                replace_file(self._file, json.dumps(message).encode())
            else:
                self._file.unlink()

    def _read(self, message: Message) -> None:
        self.differences, self._not_compared = int(message["differences"]), int(message["not_compared"])
        self._unreadable_on = int(message["unreadable_on"])

    def doubts_this_copy(self, history: History) -> bool:
        """Whether this copy differs from the one that programs have used last, and that one could be read."""
        return self._favours_copy_of(self._config.other, history)

    def doubts_peers_copy(self, history: History) -> bool:
        """As `doubts_this_copy`, for the peer's copy."""
        return self._favours_copy_of(self._config.node, history)

    def _favours_copy_of(self, node: int, history: History) -> bool:
        """The copies differ, `node` began the newest generation, and its disk could read everything."""
        return self.differences > 0 and self._unreadable_on != node and bool(history) and history[-1].node == node

    def trouble(self, *, in_sync: bool) -> str:
        """The finding in words; "" if there is none.

        Advice is added only if `in_sync`, because it names verify and swap, which are refused otherwise.
        """
        if not (self.differences or self._not_compared):
            return ""
        found = f"the last verify found {self.differences} differences"
        found += f", and could not compare {self._not_compared} names" * bool(self._not_compared)
        step = (
            f"`farmctl mirror verify {self._config.name}` on the primary names them. "
            "farmd cannot know which copy is right: --repair and resync overwrite the secondary's"
        )
        if self.differences:
            step += ". Until the copies are equal, `promote` on the secondary needs --accept stale; a handover does not"
        if node := self._unreadable_on:
            found += f"; the disk of node {node} could not read some files"
            step = (
                f"Do not resync from node {node}. If it is primary, run `farmctl mirror swap {self._config.name}` "
                f"there. Then run `farmctl mirror verify {self._config.name} --repair` on the other node"
            )
        return f"{found}. {step}" if in_sync else found
