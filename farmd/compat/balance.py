# SPDX-License-Identifier: Apache-2.0
"""Finds the members that could not read the keys `balance`, `access_log` and `trial`: release f4aa1ade lacks them."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from farmd.base.errors import FarmError
from farmd.daemon.runtime.peers import ClusterNodes

_OLD_VERSIONS = tuple(f"0.{minor}." for minor in range(7))
_WAIT_S = 8.0
_RETRY_S = 0.5


async def maybe_too_old(nodes: ClusterNodes) -> list[str]:
    """Return the other members that run an older release, or do not answer: those may have missed an upgrade."""
    versions = await asyncio.gather(*(_version(nodes, node) for node in nodes.others))
    return [node for node, one in zip(nodes.others, versions, strict=True) if not one or one.startswith(_OLD_VERSIONS)]


async def _version(nodes: ClusterNodes, node: str) -> str:
    with suppress(TimeoutError):
        async with asyncio.timeout(_WAIT_S):
            while True:
                with suppress(FarmError, LookupError):
                    return str((await nodes.call(node, "GET", "/v1/status")).data["machine"][0]["version"])
                await asyncio.sleep(_RETRY_S)  # Its farmd may be restarting after a join or another change.
    return ""
