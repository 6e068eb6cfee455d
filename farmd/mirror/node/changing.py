# SPDX-License-Identifier: Apache-2.0
"""The primary agent's steps of `farmctl module change`: growing its image, and stopping for a new layout."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from dataclasses import replace

from farmd.base.findings.catalogue.mirror_changes import CHANGE_NEEDS_ARBITER, MIRROR_NOT_PRIMARY
from farmd.mirror.node.agent import Agent
from farmd.mirror.protocol.acks import AckGate
from farmd.mirror.protocol.state import MirrorPhase

_CLAIM_S, _POLL_S = 10.0, 0.01
_BARRED = "this node stops to change the mirror's directories"


async def grow_image(agent: Agent, size_bytes: int) -> None:
    """Grow the mounted image to at least `size_bytes`, while programs use it. Raises FarmError."""
    if agent.files.image is None or not agent.primary.is_mounted:
        raise MIRROR_NOT_PRIMARY.error(mirror=agent.config.name)
    await asyncio.to_thread(agent.files.image.grow, size_bytes)
    first, *others = agent.config.directories
    agent.config = replace(agent.config, directories=(replace(first, image_bytes=size_bytes), *others))


async def refuse_without_arbiter(agent: Agent) -> None:
    """Raise Refused unless this node is primary, and the arbiter could let it go on alone."""
    if agent.core.phase is not MirrorPhase.PRIMARY:
        raise MIRROR_NOT_PRIMARY.error(mirror=agent.config.name)
    if agent.config.arbiter != "operator" and await agent.failover.read() is None:
        raise CHANGE_NEEDS_ARBITER.error(mirror=agent.config.name)


@contextlib.asynccontextmanager
async def without_peer(agent: Agent) -> AsyncIterator[None]:
    """Disconnect and bar the peer, and enter the block once this primary may go on alone. Raises Refused.

    If the block ends without an error, the peer stays barred: the agent has stopped.
    """
    agent.peer.barred = _BARRED
    agent.peer.drop(_BARRED)
    try:
        for _ in range(round(_CLAIM_S / _POLL_S)):
            now = agent.core.status()
            if now.phase is not MirrorPhase.PRIMARY:
                raise MIRROR_NOT_PRIMARY.error(mirror=agent.config.name)
            if now.gate is AckGate.ALONE and not now.connected:
                break
            await asyncio.sleep(_POLL_S)
        else:
            raise CHANGE_NEEDS_ARBITER.error(mirror=agent.config.name)
        yield
    except BaseException:
        if agent.peer.barred == _BARRED:
            agent.peer.barred = ""
        raise
