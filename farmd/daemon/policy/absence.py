# SPDX-License-Identifier: Apache-2.0
"""Counts for how long each member has been gone. Pure.

Every node counts for itself, by its own CLOCK_BOOTTIME. So neither a wrong wall clock nor a new leader changes a count.
Only time in which this node belongs to a quorum counts: a node that is cut off must not take the others for gone.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from farmd.cluster.engine.report import EngineReport
from farmd.cluster.protocol.values.commands import Phase
from farmd.config.farm.values import ClusterConfig
from farmd.model.cluster.nodes import SILENT

_LONGEST_STEP_S = 5.0
"""Of a longer time between two looks, only so much counts."""
_LONGEST_BLIND_S = 120.0
"""After so long without a look, all counts begin anew: the others may have heard the member meanwhile."""


@dataclass(frozen=True, slots=True)
class Absences:
    """For how many seconds each absent member has been gone, by name, as of the look at `at_s`."""

    at_s: float = 0.0
    gone_s: dict[str, float] = field(default_factory=dict)

    def after(self, now_s: float, absent: Mapping[str, float | None]) -> Absences:
        """Return the counts after a look at `now_s`. `absent` is the result of `absent_members`."""
        step_s = now_s - self.at_s
        earlier = self.gone_s if 0 <= step_s <= _LONGEST_BLIND_S else {}
        gone_s = {}
        for name, heard_s in absent.items():
            was_back = heard_s is not None and heard_s > self.at_s
            if was_back or name not in earlier:
                gone_s[name] = 0.0
            else:
                gone_s[name] = earlier[name] + min(step_s, _LONGEST_STEP_S)
        return replace(self, at_s=now_s, gone_s=gone_s)

    def overdue(self, wait_s: float | None) -> list[str]:
        """Return the members that have been gone for `wait_s`; none if that is None."""
        if wait_s is None:
            return []
        return [name for name, gone_s in self.gone_s.items() if gone_s >= wait_s]


def absent_members(config: ClusterConfig, report: EngineReport) -> dict[str, float | None] | None:
    """Return the members that the quorum does not hear, each with the second at which this node has last heard it.

    Returns None if this node cannot tell, because it belongs to no quorum. A member that is drained is away on purpose,
    as in a patch, and is not listed. One that was only shut down is: a reboot may never end.
    """
    view = report.view
    if view is None or report.phase != Phase.SERVING or not report.exclusive:
        return None
    names = {member.id: member.name for member in config.members}
    absent = {}
    for peer in report.peers:
        is_excused = peer.id in view.drained_by_command or peer.id in view.members
        if peer.state in SILENT and peer.id in names and not is_excused:
            absent[names[peer.id]] = None if peer.last_heard_ns is None else peer.last_heard_ns / 1e9
    return absent
