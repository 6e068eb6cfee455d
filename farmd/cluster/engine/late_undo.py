# SPDX-License-Identifier: Apache-2.0
"""Decides when this node must step aside, so that the undo of `farmctl apply --confirm` can go on without it. Pure.

A configuration comes into force when all members of the view have it. A node whose farmd is dead, or whose disk is full
or hangs, does not get the configuration that the undo brings back. So farmd tells the engine beforehand when the undo
is due. If the node is late then, the engine says that it is unfit, and the next view leaves the node out. The node
still votes, so the farm keeps its majority. It is let in again when it has the configuration in force.
"""

from __future__ import annotations

from farmd.cluster.protocol.values.commands import NodeStatus
from farmd.model.cluster.nodes import SILENT, NodeId

LATE_NS = 20 * 10**9
"""A node is late this long after the undo was due. Stepping aside ends its connections, so a busy node gets time."""


def should_step_aside(status: NodeStatus, me: NodeId) -> bool:
    """Return whether the node `me`, late for an undo of the configuration, should leave the view so that it can go on.

    That is so if other members wait with a configuration that `me` lacks, and can serve all its groups. If they cannot,
    the node stays: clients that are served under a bad configuration may be better off than unserved.
    """
    view = status.view
    own_config_ids = next((peer.config_ids for peer in status.peers if peer.node == me), ())
    if view.config_id not in own_config_ids:
        return False  # The farm has gone on already, and keeps this node out for its lack of the configuration.
    waiting = [
        peer.node
        for peer in status.peers
        if peer.node in view.members
        and peer.state not in SILENT
        and peer.config_ids
        and peer.config_ids[0] not in own_config_ids
    ]
    groups = [group for group, weights in enumerate(view.weights) if weights[me]]
    return bool(waiting) and all(any(view.weight(group, node) for node in waiting) for group in groups)
