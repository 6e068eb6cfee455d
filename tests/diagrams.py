# SPDX-License-Identifier: Apache-2.0
"""Draws the state diagrams in `docs/` from the tables in the code: `make docs`.

A Mermaid block names its table in a comment, `%% make docs: MODULE TABLE`. All below that line is written anew.
"""

from __future__ import annotations

import importlib
import re
from collections.abc import Iterator
from enum import Enum
from pathlib import Path

from farmd.model.runtime.transitions import ANY, BEGIN
from farmd.modules.machine import ModuleState, Transition

PAGES = sorted((Path(__file__).parents[1] / "docs").rglob("*.md"))
BLOCK = re.compile(r"(```mermaid\nstateDiagram-v2\n    %% make docs: (\S+) (\w+)\n)[^`]*")


def redrawn(page: str) -> str:
    """The text of a page, with each diagram as its table has it now."""
    return BLOCK.sub(lambda block: block[1] + "".join(f"    {line}\n" for line in _lines(block[2], block[3])), page)


def _lines(module: str, name: str) -> Iterator[str]:
    table = getattr(importlib.import_module(module), name)
    rows = [(*way, cause) for way, cause in table.items()] if isinstance(table, dict) else list(_with_scripts(table))
    if any(source == ANY for source, _, _ in rows):
        yield f'state "any state" as {ANY}'
    for source, target, cause in rows:
        yield f"{_word(source)} --> {_word(target)}: {cause}"


def _with_scripts(table: tuple[Transition, ...]) -> Iterator[tuple[Enum | str, Enum, str]]:
    """A module's table, whose rows also say which scripts run. Rows that differ only in their cause are one arrow."""
    yield BEGIN, ModuleState.STOP, "the module is added"
    actions: dict[tuple[Enum, Enum, str], list[str]] = {}
    for row in table:
        scripts = " ".join(f"{call.name}{'!' if call.force else ''}" for call in row.scripts)
        actions.setdefault((row.source, row.target, scripts), []).append(row.action)
    for (source, target, scripts), causes in actions.items():
        yield source, target, f"{', '.join(causes)}<br/>{scripts}"


def _word(state: Enum | str) -> str:
    """The word that users see for a state, or else its name."""
    if not isinstance(state, Enum):
        return state
    return state.name if state.value == state.name else state.name.lower()


if __name__ == "__main__":
    for path in PAGES:
        if (text := redrawn(path.read_text())) != path.read_text():
            path.write_text(text)
