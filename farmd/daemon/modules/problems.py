# SPDX-License-Identifier: Apache-2.0
"""What is wrong with modules on this node. Pure."""

from __future__ import annotations

from collections.abc import Iterator

from farmd.config.module.values import ModuleMode
from farmd.findings.catalogue.modules import (
    CHECK_FAILS,
    CHECK_NEVER_PASSED,
    CHECKS_PAUSED,
    MODULE_FAILED,
    MODULE_FAILED_WITH_REMEDY,
    MODULE_NOT_IN_FORCE,
    MODULE_NOT_SERVING,
    MODULE_STARTING,
    MODULE_WAITS,
    MODULE_WAITS_TO_RETRY,
    MODULE_WAITS_WITH_REMEDY,
    PRIMARY_NOT_SERVING,
    STANDBY_STOPPED,
    STANDBY_TEST_FAILED,
)
from farmd.findings.finding import Finding
from farmd.model.answers import ModuleData
from farmd.modules.machine import ModuleState, Readiness


def module_findings(module: ModuleData, *, is_in_force: bool = True) -> Iterator[Finding]:
    """`is_in_force`: the farm uses the module's VIPs and rules as this node's files have them."""
    name = module["name"]
    if module.get("paused"):
        yield CHECKS_PAUSED(module=name)
    if found := _gravest(module, is_in_force=is_in_force):
        yield found
    for check in module["checks"]:
        if check.get("untried") and check["state"] == "down":
            yield CHECK_NEVER_PASSED(module=name, check=check["resource"], cause=check["text"])


def _gravest(module: ModuleData, *, is_in_force: bool) -> Finding | None:
    name, remedy = module["name"], module.get("way_out", "")
    if module["trouble"]:
        return (MODULE_FAILED_WITH_REMEDY if remedy else MODULE_FAILED)(
            module=name, cause=module["trouble"], remedy=remedy
        )
    if not is_in_force:
        return MODULE_NOT_IN_FORCE(module=name)
    if module["waits_for"]:
        kind = MODULE_WAITS_WITH_REMEDY if remedy else MODULE_WAITS_TO_RETRY if module.get("fails") else MODULE_WAITS
        return kind(module=name, cause=module["waits_for"], remedy=remedy)
    if module["mode"] == ModuleMode.MIRROR and not module["wanted"]:
        return STANDBY_STOPPED(module=name)
    if module["wanted"] and not module["serving"] and module["state"] != ModuleState.SECOND:
        return _not_serving(module)
    if "trial" in module and not module["trial"]["good"] and module["state"] == ModuleState.SECOND:
        return STANDBY_TEST_FAILED(module=name, result=module["trial"]["text"])
    failing = [check["text"] for check in module["checks"] if check["state"] == "down" and not check.get("untried")]
    return CHECK_FAILS(module=name, cause=failing[0]) if module["serving"] and failing else None


def _not_serving(module: ModuleData) -> Finding:
    name, state, readiness = module["name"], module["state"], module["readiness"]
    checks = [check for check in module["checks"] if not check.get("untried")]
    cause = next((check["text"] for check in checks if check["state"] != "up"), f"{state} ({readiness})")
    if (state, readiness) == (ModuleState.WAIT, Readiness.TRANSIENT) and module["services"]:
        return MODULE_STARTING(module=name, cause=cause, unit=module["services"][0])
    is_started = readiness == Readiness.READY or any(check["state"] == "init" for check in checks)
    should_serve = state in (ModuleState.PRIM, ModuleState.ALONE) and is_started and module["vips"]
    return (PRIMARY_NOT_SERVING if should_serve else MODULE_NOT_SERVING)(module=name, cause=cause)
