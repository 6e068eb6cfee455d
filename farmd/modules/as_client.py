# SPDX-License-Identifier: Apache-2.0
"""Asks a module's application as its clients do: at its VIP, with one of its own checks."""

from __future__ import annotations

from farmd.checks.kinds import poll_once
from farmd.checks.probe import CheckContext, CheckFailed
from farmd.config.module.values import CheckKind, CheckPhase, ModuleCheck, ModuleConfig


def clients_check(module: ModuleConfig) -> ModuleCheck | None:
    """The module's check that asks at one of its VIPs. A check that needs an answer is preferred to a bare connect."""
    vips = {str(vip) for vip in module.vips}
    found = [check for check in module.checks if check.phase is CheckPhase.RUNNING and check.endpoint()[0] in vips]
    return min(found, key=lambda check: check.kind is CheckKind.TCP and not check.speaks, default=None)


async def why_unanswered(check: ModuleCheck, *, from_afar: bool) -> str:
    """Ask once; "" if the application has answered. `from_afar`: it runs on another server."""
    try:
        await poll_once(check, CheckContext(from_afar=from_afar))
    except CheckFailed as error:
        return str(error)
    return ""
