# SPDX-License-Identifier: Apache-2.0
"""Nodes: numbers, roles and the states that people see."""

from __future__ import annotations

from enum import StrEnum
from typing import NewType

NodeId = NewType("NodeId", int)
"""A node's number, 0..63. It is the node's identity on the wire and in bucket maps."""

BootId = NewType("BootId", int)
"""64 random bits drawn when an engine starts: one incarnation of one node."""

MAX_NODES = 64
MAX_WEIGHT = 255
ENGINE = "the membership engine"
"""The subject of errors about it."""
CONNECTIONS_CUT = "connections.cut"
"""The type of the event that says that the drain deadline has cut connections."""
LEAVE_WITHIN_S = 60
"""How long a node that leaves waits for its last connection, unless somebody says otherwise."""


class Role(StrEnum):
    """What a member does in the farm."""

    NODE = "node"
    """Serves VIPs; votes unless the farm has chosen other voters."""
    WITNESS = "witness"
    """Only votes: it has no buckets, no VIP and no filter."""


class Quorum(StrEnum):
    """How some members can go on without the others."""

    MAJORITY = "majority"
    TIEBREAKER = "tiebreaker"
    """Only if they reach the store or the gateway."""
    LOST = "lost"


class MemberChange(StrEnum):
    """What may happen to a node, for a prediction."""

    DRAIN = "drain"
    UNDRAIN = "undrain"
    WEIGHT = "weight"
    FAILURE = "failure"


class MemberState(StrEnum):
    """A member as one node sees it."""

    UP = "up"
    DRAINING = "draining"
    """Weight 0 by request, connections left."""
    DRAINED = "drained"
    """Weight 0 by request, no connection left."""
    JOINING = "joining"
    """Heard, not in the view yet (hold-down, or no quorum)."""
    LEFT = "left"
    """Said goodbye."""
    UNFIT = "unfit"
    """Heard, but clients cannot reach it: its service network is down, or its host lacks a VIP or the filter."""
    FAILED = "failed"
    """Was in the view and went silent."""
    UNHEARD = "unheard"
    """This node does not hear it, but the other nodes keep it in the view: only the path to this node is cut."""
    UNSEEN = "unseen"
    """Configured, never heard since this daemon started."""


SILENT = frozenset({MemberState.LEFT, MemberState.FAILED, MemberState.UNSEEN})
"""States of members that give no vote and serve nobody."""


class Power(StrEnum):
    """What can be done to the power of a whole server."""

    ON = "on"
    OFF = "off"
    REBOOT = "reboot"
    CUT = "cut"
