# SPDX-License-Identifier: Apache-2.0
"""Decides which members the cluster does without. Pure.

Of four voters, one that is gone leaves none to spare. Without its vote, the other three survive a failure again.
"""

from __future__ import annotations

from collections.abc import Collection

from farmd.cluster.engine.report import EngineReport
from farmd.config.farm.values import FarmConfig
from farmd.daemon.policy.voters import voter_change
from farmd.model.cluster.nodes import SILENT

_LEAST_VOTERS = 3
"""Two voters survive no failure either, and the third one's return would not help them."""
_BACK_NS = 10_000_000_000
"""A member that has returned gets its vote back after so long."""


def lost_members(config: FarmConfig, report: EngineReport, gone: Collection[str]) -> frozenset[str]:
    """Return the names of the members that should be marked as `lost`. `gone` have been silent for `heal_after`.

    A member that holds a replica is still needed: its mirror must get another standby first.
    """
    if voter_change(config, report) is not None:
        return config.lost
    heard = {peer.id: peer for peer in report.peers if peer.state not in SILENT}
    back = {peer.id for peer in heard.values() if report.at_ns - (peer.since_ns or 0) >= _BACK_NS}
    lost = config.lost - {member.name for member in config.members if member.id in back}
    with_replica = {node for module in config.modules if module.pair for node in module.pair.nodes}
    if len(config.voters & heard.keys()) >= _LEAST_VOTERS:
        lost |= set(gone) - with_replica
    return lost
