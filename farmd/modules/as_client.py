# SPDX-License-Identifier: Apache-2.0
"""Asks a module's application as its clients do: at its VIP, with one of its own checks."""

from __future__ import annotations

from farmd.config.module.values import CheckKind, CheckPhase, ModuleCheck, ModuleConfig
from farmd.modules.checks.kinds import poll_once
from farmd.modules.checks.probe import CheckContext, CheckFailed


def vip_check(module: ModuleConfig) -> ModuleCheck | None:
    """Return the check of the running `module` that targets one of its VIPs, or None if there is no such check.

    A check that needs an answer is preferred to a bare TCP connect.
    """
    vips = {str(vip) for vip in module.vips}
    vip_checks = [check for check in module.checks if check.phase is CheckPhase.RUNNING and check.endpoint()[0] in vips]
    return min(vip_checks, key=lambda check: check.kind is CheckKind.TCP and not check.speaks, default=None)


async def why_unanswered(check: ModuleCheck, *, from_afar: bool) -> str:
    """Run `check` once, and return why it failed, or "" if the application has answered.

    `from_afar` says that the application runs on another server.
    """
    try:
        await poll_once(check, CheckContext(from_afar=from_afar))
    except CheckFailed as error:
        return str(error)
    return ""
