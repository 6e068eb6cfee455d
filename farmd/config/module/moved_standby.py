# SPDX-License-Identifier: Apache-2.0
"""Carries the nodes of a mirror from one module.toml into another. A standby moves by itself, so older texts lag."""

from __future__ import annotations

from contextlib import suppress

from farmd.base.errors import FarmError
from farmd.config.edit import Remove, Set, edit
from farmd.config.toml_text import tables

_KEYS = ("nodes", "default_primary", "user_ids", "group_ids")
"""What a move of the standby rewrites."""


def with_nodes_of(text: str, source: str) -> str:
    """Return the module.toml `text` with the nodes of the module.toml `source`, and the keys that go with them.

    Raises FarmError if either is no TOML.
    """
    old, new = tables(text), tables(source)
    differing = [key for key in _KEYS if old.get(key) != new.get(key)]
    return edit(text, *(Set((key,), new[key]) if key in new else Remove((key,)) for key in differing))


def with_present_nodes(text: str, in_force: str) -> str:
    """Return `text`, with the nodes of the module.toml `in_force` if both are of a mirror and name other nodes."""
    with suppress(FarmError):  # Its reader names the error, with the place.
        old, new = tables(text), tables(in_force)
        are_mirrors = old.get("mode") == new.get("mode") == "mirror"
        if are_mirrors and "nodes" in old and "nodes" in new and old["nodes"] != new["nodes"]:
            return with_nodes_of(text, in_force)
    return text
