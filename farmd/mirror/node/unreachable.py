# SPDX-License-Identifier: Apache-2.0
"""Tells the peer that this node's file system takes no changes.

Otherwise the peer's status would advise promoting this node.
"""

from __future__ import annotations

import asyncio

from farmd.base.lineformat import Message
from farmd.mirror.connection.control import KIND
from farmd.mirror.node.agent import Agent
from farmd.mirror.node.disk import why_unreachable
from farmd.mirror.protocol.state import MirrorPhase

_KIND = "unreachable"


async def tell_if_unreachable(agent: Agent) -> None:
    """Tell the peer once a second while this node waits, and note what the peer tells."""

    def hear(message: Message) -> None:
        agent.peer.has_unreachable_copy = message.get("is_so") is True

    agent.peer.handlers[_KIND] = hear
    while True:
        await asyncio.sleep(1)
        if agent.core.phase is MirrorPhase.WAITING and agent.peer.control is not None:
            agent.peer.say({KIND: _KIND, "is_so": bool(why_unreachable(agent.config, agent.folder))})
