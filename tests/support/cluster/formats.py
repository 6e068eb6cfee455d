# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/unit/cluster/engine/test_formats.py` shares with other tests."""

from __future__ import annotations

from farmd.cluster.protocol.values.messages import (
    Heard,
    Heartbeat,
)
from farmd.model.cluster.nodes import BootId, NodeId
from farmd.model.cluster.unavailability import Unavailability
from farmd.model.cluster.view import Ballot, ConfigId

ONE, TWO = NodeId(1), NodeId(2)
BALLOT = Ballot(7, ONE, BootId(11))

FLAGS = (True, False, True, True, False, False, False, False, True)
HEARTBEAT = Heartbeat(
    BootId(11), 3, BALLOT, *FLAGS, 40, 2, (Heard(TWO, 9, 8, True),), (ConfigId(5),), bytes([Unavailability.NOT_WELL])
)
