# SPDX-License-Identifier: Apache-2.0
"""How the agent takes requests that meet."""

from __future__ import annotations

import asyncio
import math
from functools import partial
from unittest.mock import AsyncMock, MagicMock

from farmd.mirror.connection.agent_calls import NO_OPTIONS
from farmd.mirror.node.calls import AgentCalls
from farmd.mirror.protocol.requests import Accept, Promote
from farmd.mirror.protocol.state import MirrorPhase


async def test_a_persons_promotion_waits_until_the_arbiter_has_answered_farmds_own() -> None:
    order, agent, phases = Promote(Accept.STALE), MagicMock(), []
    agent.core.phase = MirrorPhase.CLAIMING
    agent.submit = AsyncMock(side_effect=lambda *_: phases.append(agent.core.phase))
    calls = MagicMock(_agent=agent, _request_for=lambda *_: order, _prepare_promotion=AsyncMock(return_value=order))
    calls._refuse_request = AsyncMock()
    calls._wait_for_other_promotion = partial(AgentCalls._wait_for_other_promotion, calls)

    asyncio.get_running_loop().call_soon(setattr, agent.core, "phase", MirrorPhase.WAITING)
    await AgentCalls._give_to_core(calls, "promote", NO_OPTIONS, math.inf)
    assert phases == [MirrorPhase.WAITING]
