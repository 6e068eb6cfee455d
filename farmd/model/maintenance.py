# SPDX-License-Identifier: Apache-2.0
"""The phases of an application's maintenance, and the shapes of the answers about it."""

from __future__ import annotations

from enum import StrEnum
from typing import TypedDict

HOLD_S = 30
"""The longest that a proxy holds one request."""


class MaintenancePhase(StrEnum):
    """How far a maintenance is. An operation's goes through the first five in their order."""

    FINISHING = "finishing"
    """Visitors are served. No timer starts a job, and the workers with one instance stop."""
    HOLDING = "holding"
    """The proxies hold new requests, too."""
    SUSPENDED = "suspended"
    """All processes stop, too."""
    STARTING = "starting"
    """The proxies still hold the requests, and the processes may start."""
    OVER = "over"
    CLOSED = "closed"
    """A person's maintenance: the processes run, and visitors get the maintenance page at once."""


class MaintenanceData(TypedDict):
    """A maintenance that is under way, or has just ended."""

    module: str
    by_operation: bool
    phase: str
    """A `MaintenancePhase`."""
    what: str
    """The operation's purpose, or the person's name."""
    version: int
    """Of two nodes' data about one maintenance, the higher counts."""
    seconds: float
    """How long it has had this phase."""
    has_overrun: bool


class NodeMaintenanceData(TypedDict):
    """kind NodeMaintenance: how far the answering node has followed an operation's maintenance of one application."""

    version: int
    has_jobs: bool
    """A timer's job or a worker with one instance runs."""
    runs: bool
    """Any of its processes runs, or is being started or stopped."""
    serves: bool
    """Its web process passes its checks."""
    holds: bool
    """No proxy of this node passes a new request on."""
    waiting: int
    """The requests that this node's proxies have passed on, and that have not ended."""
    routes_to: list[str] | None
    """The nodes to which this node's proxies would send a request; None if no proxy runs."""


class SuspensionData(TypedDict):
    """kind Suspension: an operation's maintenance of one application, on all nodes that send heartbeats."""

    phase: str
    nodes: dict[str, NodeMaintenanceData]
    """The nodes that know of this phase."""
    unconfirmed: dict[str, str]
    """Why each other node is missing."""
    too_old: list[str]
    """Those of `unconfirmed` whose farmd knows no maintenance, as release 7227c079."""
