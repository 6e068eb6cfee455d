# SPDX-License-Identifier: Apache-2.0
"""Decides whether this node's copy of an upload folder is current enough for clients. Pure.

Syncthing numbers each node's changes. A node has caught up when it has heard of every change that its peers had made
by some moment, and has then applied all that it lacked. Later uploads do not count, so a busy folder can catch up.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from farmd.files.upload_folders.records import AgentState, CopyReport, CopyStatus

MOST_LAG_S = 60.0
"""A serving node loses its clients when it has lacked something for this long. A large file may take a while."""


@dataclass(frozen=True, slots=True)
class _Target:
    """A change of a peer that this node has yet to hear of."""

    device: str
    sequence: int
    since_s: float


class UploadGate:
    """The gate of one upload folder on this node. It begins closed."""

    def __init__(self, now_s: float) -> None:
        self.is_open = False
        self.behind_since_s: float | None = now_s
        """Since when this node may lack something; None while it lacks nothing."""
        self._device = ""
        self._closed_s = now_s
        self._targets: dict[str, _Target] = {}
        self._heard: set[str] = set()
        """The peers whose changes this node has heard of, up to some moment after the gate has closed."""
        self._all_heard_s: float | None = None

    def open(self, device: str) -> None:
        """Open the gate for the copy with the ID `device`; for "", for the one that the next status names."""
        self.is_open, self.behind_since_s, self._device = True, None, device

    def close(self, now_s: float) -> None:
        """Close the gate, and count only what the peers report from `now_s` on."""
        self.is_open, self._closed_s, self._all_heard_s = False, now_s, None
        self.behind_since_s = self.behind_since_s or now_s
        self._targets.clear()
        self._heard.clear()

    def update(self, own: CopyStatus | None, peers: Mapping[str, CopyReport | None], now_s: float) -> None:
        """Open or close the gate by the status of this node's agent, and by the reports of the view's other nodes.

        None stands for an agent or a peer that is silent.
        """
        self._device = self._device or (own.device if own else "")
        if own and (own.state.is_halted or own.held or (self.is_open and own.device not in ("", self._device))):
            self.close(now_s)
        elif own is None or own.state is AgentState.STARTING:
            self.behind_since_s = self.behind_since_s or now_s
            self._all_heard_s = None  # The next agent begins its times anew.
        elif self.is_open:
            # A peer that is catching up may send its whole index again, which says nothing about this node.
            self._follow(own, {node: peer for node, peer in _running(peers).items() if peer.is_current}, now_s)
            lacks_since_s = [own.lacking_since_s, *(target.since_s for target in self._targets.values())]
            self.behind_since_s = min(filter(None, lacks_since_s), default=None)
        elif self._has_caught_up(own, peers, now_s):
            self.open(own.device)
        if self.is_open and now_s - (self.behind_since_s or now_s) > MOST_LAG_S:
            self.close(now_s)

    def _has_caught_up(self, own: CopyStatus, peers: Mapping[str, CopyReport | None], now_s: float) -> bool:
        """Return whether this node has all that its `peers` had at some moment after the gate has closed."""
        sources = _running(peers)
        self._follow(own, {node: peer for node, peer in sources.items() if now_s - peer.age_s >= self._closed_s}, now_s)
        are_all_known = all(peer and peer.state is not AgentState.STARTING for peer in peers.values())
        has_current_source = any(peer.is_current for peer in sources.values())
        if not (are_all_known or has_current_source) or not self._heard.issuperset(sources):
            self._all_heard_s = None
            return False
        self._all_heard_s = self._all_heard_s or own.at_s
        return own.lacking_since_s is None or own.lacking_since_s > self._all_heard_s

    def _follow(self, own: CopyStatus, sources: Mapping[str, CopyReport], now_s: float) -> None:
        """Keep for each of the peers `sources` the oldest reported change of which the status `own` has not heard."""
        targets = {}
        for node, peer in sources.items():
            newest = _Target(peer.device, peer.sequence, now_s)
            earlier = self._targets.get(node)
            index = own.peers.get(peer.device)
            for target in (earlier, newest) if earlier and earlier.device == peer.device else (newest,):
                # The peer's own judgement counts, too: a change that alters nothing gets no number here.
                if target.sequence > (index.sequence if index else 0) and own.device not in peer.complete_devices:
                    targets[node] = target
                    break
                self._heard.add(node)
        self._targets = targets


def _running(peers: Mapping[str, CopyReport | None]) -> dict[str, CopyReport]:
    """Return those of `peers` whose Syncthing can send files."""
    return {node: peer for node, peer in peers.items() if peer and peer.state is AgentState.RUNNING}
