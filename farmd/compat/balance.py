# SPDX-License-Identifier: Apache-2.0
"""Finds the members that could not read the keys `balance`, `access_log` and `trial`: release f4aa1ade lacks them."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from farmd.base.errors import FarmError
from farmd.daemon.runtime.peers import ClusterNodes

_WAIT_S = 8.0
_RETRY_S = 0.5


async def maybe_too_old(nodes: ClusterNodes, needs_minor: int = 7) -> list[str]:
    """Return the other members that run a release before 0.`needs_minor`, or may: they do not answer."""
    old_versions = tuple(f"0.{minor}." for minor in range(needs_minor))
    versions = await asyncio.gather(*(_version(nodes, node) for node in nodes.others))
    return [
        node
        for node, version in zip(nodes.others, versions, strict=True)
        if not version or version.startswith(old_versions)
    ]


async def _version(nodes: ClusterNodes, node: str) -> str:
    """Return the farmd version that `node` reports, retrying for `_WAIT_S`; empty if it does not answer."""
    with suppress(TimeoutError):
        async with asyncio.timeout(_WAIT_S):
            while True:
                with suppress(FarmError, LookupError):
                    return str((await nodes.call(node, "GET", "/v1/status")).data["machine"][0]["version"])
                await asyncio.sleep(_RETRY_S)  # Its farmd may be restarting after a join or another change.
    return ""
