# SPDX-License-Identifier: Apache-2.0
"""Holds a state machine to its table (`farmd.model.runtime.transitions`): notes the ways that it goes, and compares."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from enum import Enum
from typing import Any

from farmd.model.runtime.transitions import ANY, BEGIN, Transitions
from tests.sim.patching import patched

Arrows = set[tuple[Enum | str, Enum]]


@contextmanager
def gone(owner: type, name: str) -> Iterator[Arrows]:
    """All changes of the attribute `name` of `owner`'s objects in this context."""
    seen: Arrows = set()
    assign: Any = owner.__setattr__

    def note(self: object, attribute: str, value: Any) -> None:
        if attribute == name:
            before = vars(self).get(name, BEGIN) if hasattr(self, "__dict__") else getattr(self, name, BEGIN)
            if before != value:
                seen.add((before, value))
        assign(self, attribute, value)

    with patched([(owner, "__setattr__", note)]):
        yield seen


def differences(table: Transitions, seen: Arrows) -> list[str]:
    """Ways that were gone and have no row, and rows that were not gone."""
    rows = {way: way if way in table else (ANY, way[1]) for way in seen}
    missing = [f"no row: {source} -> {target}" for (source, target), row in rows.items() if row not in table]
    unseen = [f"not seen: {source} -> {target}" for source, target in table.keys() - rows.values()]
    return sorted(missing + unseen)
