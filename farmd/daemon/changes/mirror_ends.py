# SPDX-License-Identifier: Apache-2.0
"""Tells a mirror that somebody has removed from one that an edit would end by accident."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from farmd.base.errors import FarmError, NotFound
from farmd.config.farm.values import FarmConfig
from farmd.config.module import store as modulestore
from farmd.daemon.changes.files import parse_here
from farmd.revisions.files import AUTHORITY
from farmd.revisions.folder import archive_of


def mirrors_of(config: FarmConfig) -> set[str]:
    """The names of its mirror modules."""
    return {module.name for module in config.modules if module.pair}


def applied_mirrors(farm_toml: Path) -> set[str]:
    """This server's mirror modules in the newest revision. Empty in a hand-made farm: a reload changes that one."""
    with suppress(FarmError):
        if (farm_toml.parent / AUTHORITY).exists() and (newest := archive_of(farm_toml).newest()):
            applied = parse_here(newest.revision.files, farm_toml)
            return {one.name for one in applied.modules if one.pair and applied.me.name in one.pair.nodes}
    return set()


def is_removed_by_reload(edited: FarmConfig, name: str) -> bool:
    """In a farm that was set up by hand, `farmctl module remove` puts the module's files aside, and reloads."""
    if (edited.path.parent / AUTHORITY).exists() or any(module.name == name for module in edited.modules):
        return False
    return is_put_aside(edited.path, name)


def is_put_aside(farm_toml: Path, name: str) -> bool:
    """Whether an earlier version of the module is kept."""
    try:
        modulestore.earlier(farm_toml, name)
    except NotFound:
        return False
    return True
