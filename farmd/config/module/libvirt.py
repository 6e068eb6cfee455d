# SPDX-License-Identifier: Apache-2.0
"""Applies a `[libvirt]` table to its module: the unit, the checks and the drills that it implies. Pure."""

from __future__ import annotations

from dataclasses import replace

from farmd.config import libvirt_guests
from farmd.config.module.values import CheckKind, ModuleCheck, ModuleConfig, service_checks


def with_libvirt(module: ModuleConfig) -> ModuleConfig:
    """Return `module` with all that its guest needs in front of its own; unchanged without `[libvirt]`."""
    if module.libvirt is None:
        return module
    services = (libvirt_guests.unit(module.name), *module.services)
    module = replace(module, services=services, checks=(*_implied_checks(module.name), *module.checks))
    if module.pair is None or "trial" in module.stated_keys:
        return module
    return replace(module, pair=replace(module.pair, tries_standby=True))  # Only a drill shows that it starts there.


def without_libvirt(module: ModuleConfig) -> ModuleConfig:
    """Return `module` without what `with_libvirt` has added."""
    if module.libvirt is None:
        return module
    return replace(module, services=module.services[1:], checks=module.checks[len(_implied_checks(module.name)) :])


def _implied_checks(name: str) -> list[ModuleCheck]:
    """Return the checks of the guest of the module `name`."""
    return [
        replace(service_checks([libvirt_guests.unit(name)])[0], name="libvirt"),
        ModuleCheck(CheckKind.GUEST, "power", name, interval_s=5.0, timeout_s=5.0, fall=1),
    ]
