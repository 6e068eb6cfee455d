# SPDX-License-Identifier: Apache-2.0
"""Keeps what a verify has found until the replicas are known to be equal again. The status of both nodes shows it."""

from __future__ import annotations

import json
import logging
from collections.abc import Callable
from pathlib import Path

from farmd.base.errors import reason
from farmd.base.net.codec import from_json
from farmd.base.net.rpc_format import Message
from farmd.base.phrases import counted
from farmd.config.mirror.reader import MirrorConfig
from farmd.mirror.connection.peer import MirrorPeer
from farmd.mirror.datapath.flag_file import FlagFile
from farmd.mirror.datapath.replica_state import VERIFY_FINDING
from farmd.mirror.node.peer_messages import VerifyFinding
from farmd.model.mirror.generation import History

_log = logging.getLogger(__name__)


class LastVerify:
    """The finding of the last verify on either node."""

    def __init__(self, config: MirrorConfig, peer: MirrorPeer, folder: Path) -> None:
        self._config, self._peer, self._flag = config, peer, FlagFile(folder / VERIFY_FINDING)
        self.on_finding: Callable[[bool], None] = lambda _: None
        """Called whenever a finding is saved: with True if the replicas differ, else with False."""
        self.differences = self._not_compared = 0
        self._unreadable_on = 0
        """The node whose disk could not read some files while it was primary; 0: none."""
        self._is_damaged = False
        """The flag is set, but its finding cannot be read. That counts as one difference."""
        if finding := self._flag.detail:
            self._adopt(from_json(VerifyFinding, json.loads(finding)))
        elif self._flag.is_set:
            self.differences, self._is_damaged = 1, True
        peer.handlers |= VerifyFinding.handled_by(self._on_peer_finding)

    def record_result(self, differences: int = 0, not_compared: int = 0, *, has_disk_errors: bool = False) -> None:
        """Save a verify's counts of differing and of uncompared names, even if it is unfinished, and notify the peer.

        `has_disk_errors` says that this node's disk could not read some files. A call without arguments says that the
        replicas are equal. A failure to save is only logged.
        """
        self.differences, self._not_compared, self._is_damaged = differences, not_compared, False
        self._unreadable_on = self._config.node if has_disk_errors else 0
        self._peer.send_message(self._message())
        try:
            self._save()
        except OSError as error:  # Go on: the secondary, whose replica is in doubt, saves the finding, too.
            _log.warning("what the last verify found cannot be written to %s: %s", self._flag.path, reason(error))

    def remind_peer(self) -> None:
        """Send the peer the last verify's result again, if it is readable and has differing or uncompared names.

        The peer may have missed the result, or failed to write it.
        """
        if (self.differences or self._not_compared) and not self._is_damaged:
            self._peer.send_message(self._message())

    def _on_peer_finding(self, message: VerifyFinding) -> None:
        """Save the verify result that the primary has sent. If that fails, disconnect: a restart would lose the result.

        The primary then goes on alone, so this replica does not count as in sync.
        """
        self._adopt(message)
        try:
            self._save()
        except OSError as error:
            self._peer.drop(f"what the last verify found cannot be written to {self._flag.path}: {reason(error)}")

    def _save(self) -> None:
        """Call `on_finding`, then write the verify result to its flag file, or clear the flag if the replicas are
        equal.

        Raises OSError.
        """
        self.on_finding(self.differences > 0)
        if self.differences or self._not_compared:
            self._flag.set(json.dumps(self._message()).encode())
        else:
            self._flag.clear()

    def _message(self) -> Message:
        """Return the last verify's counts encoded as a message, for the peer and for the flag file."""
        return VerifyFinding(self.differences, self._not_compared, self._unreadable_on).encode()

    def _adopt(self, message: VerifyFinding) -> None:
        self.differences, self._not_compared = message.differences, message.not_compared
        self._unreadable_on, self._is_damaged = message.unreadable_on, False

    @property
    def has_found_damage(self) -> bool:
        """Whether files differ, or a disk could not read some. Other names that were not compared prove nothing."""
        return bool(self.differences or self._unreadable_on)

    def doubts_this_replica(self, history: History) -> bool:
        """Return whether this replica is the suspect one: the replicas differ, and the peer was primary last.

        The answer is False if the verify could not read all of the peer's replica.
        """
        return self._favours_replica_of(self._config.other, history)

    def doubts_peers_replica(self, history: History) -> bool:
        """Return whether the peer's replica is the suspect one: the replicas differ, and this node was primary last.

        The answer is False if the verify could not read all of this node's replica.
        """
        return self._favours_replica_of(self._config.node, history)

    def _favours_replica_of(self, node: int, history: History) -> bool:
        """Return whether the last verify found differences, and the replica of `node` is the one to trust.

        It is trusted if `node` was primary last according to `history`, and its disk could read everything.
        """
        return self.differences > 0 and self._unreadable_on != node and bool(history) and history[-1].node == node

    def in_words(self, *, in_sync: bool) -> str:
        """Return the last verify's result as a sentence for the status, or "" if it found nothing wrong.

        Advice is added only if the replicas count as `in_sync`: it names verify and switchover, which are refused
        otherwise.
        """
        if not (self.differences or self._not_compared):
            return ""
        text = f"the last verify found {counted(self.differences, 'difference')}"
        text += f", and could not compare {counted(self._not_compared, 'name')}" * bool(self._not_compared)
        if self._is_damaged:
            text = f"the last verify may have found differences: its result in {self._flag.path} is damaged"
        step = (
            f"`farmctl mirror verify {self._config.name}` on the primary names them. "
            "farmd cannot know which replica is right: save both versions of these files outside the mirror. "
            "`verify --repair` and `resync` overwrite the standby's versions"
        )
        if self.differences:
            step += (
                ". Until the replicas are equal, `node promote` on the standby needs --accept stale; "
                "`switchover` does not"
            )
            step += ". If the standby is lost or takes over meanwhile, no resync begins by itself"
        if node := self._unreadable_on:
            text += f"; the disk of node {node} could not read some files"
            step = (
                f"Do not resync from node {node}. If it is primary, run `farmctl switchover {self._config.name}` "
                f"there. Then run `farmctl mirror resync {self._config.name}` on the other node"
            )
        return f"{text}. {step}" if in_sync else text
