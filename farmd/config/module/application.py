# SPDX-License-Identifier: Apache-2.0
"""Applies an `[application]` table to its module: the checks that it implies, and its shared path. Pure."""

from __future__ import annotations

from dataclasses import replace

from farmd.config.app.values import release_folder
from farmd.config.farm.values import THIS_NODE
from farmd.config.module.values import CheckKind, CheckPhase, ModuleAction, ModuleCheck, ModuleConfig


def with_application(module: ModuleConfig) -> ModuleConfig:
    """Return `module` with the checks of its application, and its releases' path marked; unchanged without any."""
    if module.application is None:
        return module
    name, has_data = module.application.name, bool(module.application.data)
    shared = [
        replace(path, application=name, has_data=has_data) if path.path == str(release_folder(name)) else path
        for path in module.shared
    ]
    return replace(module, shared=tuple(shared), checks=(*_implied_checks(module), *module.checks))


def without_application(module: ModuleConfig) -> ModuleConfig:
    """Return `module` without the checks that `with_application` has added."""
    return replace(module, checks=module.checks[len(_implied_checks(module)) :])


def _implied_checks(module: ModuleConfig) -> list[ModuleCheck]:
    """Return the checks that `[application]` gives `module`. They stay the same when `farm-app.toml` changes."""
    if module.application is None:
        return []
    name = module.application.name
    prepared = ModuleCheck(CheckKind.APPLICATION, "prepared", name, CheckPhase.BEFORE, ModuleAction.WAIT)
    checks = [replace(prepared, interval_s=60.0, fall=1)]
    if module.site:
        url = f"http://{THIS_NODE}:{module.site.port}/"
        checks.append(ModuleCheck(CheckKind.HTTP, "health", url, interval_s=5.0, timeout_s=5.0, application=name))
    return checks
