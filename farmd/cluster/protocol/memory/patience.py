# SPDX-License-Identifier: Apache-2.0
"""Tells a failed switch from a failed node. Pure.

All nodes lose a switch together, but they notice it, and get it back, one after the other. The first nodes that are
back must not give up the last node: that would reset its connections. Patience only delays a view, so no promise rests
on it.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from farmd.cluster.protocol.values.settings import FAR_NS, NEVER_NS
from farmd.model.cluster.nodes import NodeId

_SWITCH_NS = 3_000_000_000
"""The ports of a switch that reboots come back within this time of each other."""


@dataclass(slots=True)
class SwitchPatience:
    """Decides from when a voter may drop members from the view, so that a switch's reboot costs no node its place."""

    silent_ns: int = NEVER_NS
    """From when members that are silent may be dropped."""
    unfit_ns: int = FAR_NS
    """From when members that report that clients cannot reach them may be dropped."""
    _outage_ns: int | None = FAR_NS
    """Since when this voter hears no majority, or all members are unfit. None: no outage. FAR_NS: since its start."""
    _first_ns: int = NEVER_NS
    """When an outage ended. It moves on to a later outage only once every member has been heard since."""
    _begun_ns: int = NEVER_NS
    """When that outage began."""
    _back_ns: int = NEVER_NS
    """When the last outage ended."""
    _left_ns: int = 0
    """For how long that member could still be waited for at `_back_ns`."""
    _had_majority: bool = True

    def track_outage(
        self,
        now_ns: int,
        members: frozenset[NodeId],
        unfit: frozenset[NodeId],
        mutual_ns: Iterable[int],
        *,
        has_majority: bool,
        notice_ns: int,
        promise_ns: int,
    ) -> None:
        """Track network outages, and update from when silent or unfit members may be dropped from the view.

        Call this before each decision about the members. `unfit` are the `members` which report that clients cannot
        reach them. `mutual_ns` has, for each other member, when it last showed that it hears this node, and
        `has_majority` says whether this node hears a quorum. A node notices within `notice_ns` that its carrier is
        back. `promise_ns`, the length of a voter's promise, is the usual least wait after an outage.
        """
        since_ns = self._outage_ns
        # If all carriers are lost for a moment only, the majority remains. So wait until they could be back.
        self.unfit_ns = min(self.unfit_ns, now_ns + notice_ns) if unfit else FAR_NS
        has_regained, self._had_majority = has_majority and not self._had_majority, has_majority
        if not has_majority or (unfit and unfit == members):
            if has_regained:  # Frames pass again before the nodes notice their carriers, and all promises have run out.
                self.silent_ns = max(self.silent_ns, now_ns + promise_ns)
            self._outage_ns = now_ns if since_ns is None else since_ns
            return
        self._outage_ns = None
        if since_ns is None or since_ns == FAR_NS:
            return
        # Ports may bounce while a switch boots, so a later outage renews the wait for a member that is still silent.
        # All waits for it add up to `_SWITCH_NS` at most. Otherwise a flapping link would keep a dead node in the view.
        if all(at_ns >= self._first_ns for at_ns in mutual_ns):
            self._begun_ns, self._first_ns, self._left_ns = since_ns, now_ns, max(promise_ns, _SWITCH_NS)
        else:
            self._left_ns -= since_ns - self._back_ns
        self._back_ns = now_ns
        if self._left_ns > 0:
            self.silent_ns = now_ns + min(max(promise_ns, now_ns - self._begun_ns), self._left_ns)

    def believes_unfit(self, now_ns: int) -> bool:
        """Return whether members that report being unreachable for clients may be dropped from the view by now."""
        return now_ns >= max(self.unfit_ns, self.silent_ns)
