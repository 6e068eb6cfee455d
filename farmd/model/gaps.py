# SPDX-License-Identifier: Apache-2.0
"""A gap: the time in which a module that should run on a node does not serve there, and why it began."""

from __future__ import annotations

from enum import StrEnum
from typing import TypedDict

PLANNED_S = 45.0
"""For this long planned work may leave a service unserved. Then the service is down."""


class GapCause(StrEnum):
    """Why a gap began."""

    NEW = "new"
    """The module starts for the first time on this node."""
    START = "start"
    STOP = "stop"
    """It was stopped although it was healthy: for a switchover, a drain or a restart."""
    FAILURE = "failure"


class GapData(TypedDict):
    """Why a module does not serve on the answering node. It stays a while, until the others have taken over."""

    module: str
    cause: str
    """`new`, `start`, `stop` or `failure`."""
    seconds: float
    """How long ago it began, by a clock that nobody sets."""
