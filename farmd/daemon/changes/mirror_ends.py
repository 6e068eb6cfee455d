# SPDX-License-Identifier: Apache-2.0
"""Distinguishes a mirror that somebody has removed from one that an edit would end by accident."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from farmd.base.errors import FarmError, NotFound
from farmd.config.farm.values import FarmConfig
from farmd.config.module import store as modulestore
from farmd.control.revisions.files import AUTHORITY
from farmd.control.revisions.folder import archive_of
from farmd.daemon.changes.files import parse_for_this_node


def mirrors_of(config: FarmConfig) -> set[str]:
    """Return the names of the mirror modules in `config`."""
    return {module.name for module in config.modules if module.pair}


def applied_mirrors(farm_toml: Path) -> set[str]:
    """Return the names of this node's mirror modules in the newest revision.

    Empty in a cluster that was set up by hand, which is changed by reloads and not by revisions.
    """
    with suppress(FarmError):
        if (farm_toml.parent / AUTHORITY).exists() and (newest := archive_of(farm_toml).newest()):
            applied = parse_for_this_node(newest.revision.files, farm_toml)
            return {module.name for module in applied.modules if module.pair and applied.me.name in module.pair.nodes}
    return set()


def applied_modules(config: FarmConfig) -> set[str]:
    """Return the names of the modules in the newest revision; in a cluster that was set up by hand, in `config`."""
    if (config.path.parent / AUTHORITY).exists() and (newest := archive_of(config.path).newest()):
        return {path.partition("/")[0] for path in newest.revision.files.modules}
    return {module.name for module in config.modules}


def is_removed_by_reload(edited: FarmConfig, name: str) -> bool:
    """Return whether `farmctl module remove` has removed the module `name` from a cluster that was set up by hand.

    In such a cluster that command sets the module's files aside, and reloads.
    """
    if (edited.path.parent / AUTHORITY).exists() or any(module.name == name for module in edited.modules):
        return False
    return is_put_aside(edited.path, name)


def is_put_aside(farm_toml: Path, name: str) -> bool:
    """Return whether an earlier version of the module `name` is kept beside `farm_toml`, as after its removal."""
    try:
        modulestore.previous_version(farm_toml, name)
    except NotFound:
        return False
    return True
