# SPDX-License-Identifier: Apache-2.0
"""Tells which changes of farm.toml need another engine. All others come into force by a view."""

from __future__ import annotations

import hashlib
from dataclasses import replace

from farmd.base.findings.catalogue.engine import FARM_RENAMED
from farmd.config.farm.config_id import hashed_text
from farmd.config.farm.values import FarmConfig
from farmd.config.module.pair import refuse_fixed_changes


def fingerprint(config: FarmConfig) -> str:
    """Return a hash of the settings that a running engine cannot change.

    Those are the cluster's name, this node's number and role, whether it filters, and `pin_dir`.
    """
    parts = (
        config.farm,
        config.me.id,
        config.me.role,
        config.filters,
        str(config.pin_dir),
    )
    return hashlib.sha256(hashed_text(parts).encode()).hexdigest()[:16]


def check_change(before: FarmConfig, after: FarmConfig) -> None:
    """Raise Refused if the configuration `after` can never replace `before`.

    That is so if it renames the cluster, since servers with different names of the cluster do not hear each other, or
    if it changes a fixed setting of a module's mirror (see `refuse_fixed_changes`).
    """
    if after.farm != before.farm:
        raise FARM_RENAMED.error(farm=before.farm, new_name=after.farm)
    pairs = {module.name: module.pair for module in before.modules}
    for module in after.modules:
        refuse_fixed_changes(module.name, pairs.get(module.name), module.pair)


def needing_new_engine(before: FarmConfig, after: FarmConfig) -> list[str]:
    """Return the names of the servers whose engine must be replaced if `after` replaces `before`.

    Connections to their VIPs are then reset.
    """
    old = {member.name: fingerprint(replace(before, me=member)) for member in before.members}
    return [
        member.name
        for member in after.members
        if old.get(member.name, "") not in ("", fingerprint(replace(after, me=member)))
    ]
