# SPDX-License-Identifier: Apache-2.0
"""Applies a `[compose]` table to its module: the unit, the checks and the shared path that it implies. Pure."""

from __future__ import annotations

from dataclasses import replace

from farmd.config import stacks
from farmd.config.module.values import CheckKind, CheckPhase, ModuleAction, ModuleCheck, ModuleConfig, service_checks
from farmd.config.shared_paths import SharedPath


def with_compose(module: ModuleConfig) -> ModuleConfig:
    """Return `module` with all that its stack needs in front of its own; unchanged without `[compose]`."""
    if module.compose is None:
        return module
    name = module.name
    release = SharedPath(str(stacks.release_folder(name)), application=name, engine=module.compose.engine)
    return replace(
        module,
        services=(stacks.unit(name), *module.services),
        checks=(*_implied_checks(name), *module.checks),
        shared=(release, *module.shared),
    )


def without_compose(module: ModuleConfig) -> ModuleConfig:
    """Return `module` without what `with_compose` has added."""
    if module.compose is None:
        return module
    checks = module.checks[len(_implied_checks(module.name)) :]
    return replace(module, services=module.services[1:], checks=checks, shared=module.shared[1:])


def _implied_checks(name: str) -> list[ModuleCheck]:
    """Return the checks of the stack `name`. They stay the same when its Compose file changes."""
    released = ModuleCheck(CheckKind.RELEASE, "stack", name, CheckPhase.BEFORE, ModuleAction.WAIT)
    return [
        replace(released, interval_s=60.0, fall=1),
        replace(service_checks([stacks.unit(name)])[0], name="compose"),
        ModuleCheck(CheckKind.CONTAINERS, "health", name, interval_s=5.0, timeout_s=5.0),
    ]
