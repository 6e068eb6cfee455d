# SPDX-License-Identifier: Apache-2.0
"""Reads and writes the keys `disposable` and `replicated` of a module.toml. Pure."""

from __future__ import annotations

import re
from collections.abc import Sequence

from farmd.config.edit import Set, edit, values_of
from farmd.config.module.reader import MODULE_FILE
from farmd.config.module.values import ModuleConfig


def is_disposable(module: ModuleConfig) -> bool:
    """Return whether the database of the mirror `module` is declared a cache."""
    return any(str(rule.ports[0]) in module.disposable for rule in module.rules)


def with_declared_data(text: str, disposable: Sequence[str], replicated: Sequence[str]) -> str:
    """Return the valid module.toml `text` with these names beside those that the two keys have."""
    edits = []
    for key, names in (("disposable", disposable), ("replicated", replicated)):
        written = values_of(text).get(key, [])
        if new := [name for name in dict.fromkeys(names) if name not in map(str, written)]:
            edits.append(Set((key,), [*written, *map(_as_written, new)]))
    return edit(text, *edits, file=MODULE_FILE) if edits else text


def _as_written(name: str) -> int | str:
    return int(name) if re.fullmatch("[1-9][0-9]{0,4}", name) else name
