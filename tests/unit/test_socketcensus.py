# SPDX-License-Identifier: Apache-2.0
"""When farmd lets the engine give up a held bucket."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock, Mock, patch

from farmd.daemon.connections import Census
from farmd.daemon.socketcensus import SocketCensus
from tests.unit import farms


def test_a_bucket_is_not_given_up_because_one_count_has_skipped_its_socket() -> None:
    """The kernel goes on with a dump at a place in a hash chain. If an earlier socket closes, it skips one."""
    engine = Mock(ask=AsyncMock())
    census = SocketCensus(farms.config(), bytes(16), engine)
    counts = [Census(1, 1, (empty, 0), is_complete=True) for empty in (0b11, 0b01, 0b01)]
    with patch.object(census, "take", AsyncMock(side_effect=counts)), patch.object(census, "_old"):
        asyncio.run(census._count(Mock(at_ns=0, view_since_ns=0, planes=())))
    assert [call.kwargs["planes"] for call in engine.ask.call_args_list if call.args == ("forget-held",)] == [
        ["1", "0"]
    ]
