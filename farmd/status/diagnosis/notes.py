# SPDX-License-Identifier: Apache-2.0
"""Merges the notes of all nodes. A note is advice: it counts for no verdict, and has no alert."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from farmd.base.findings.catalogue.notes import NOBODY_TOLD

if TYPE_CHECKING:
    from farmd.model.answers import FarmStatus, ProblemData


def merged_notes(statuses: Mapping[str, FarmStatus]) -> list[ProblemData]:
    """Return one note for each code in `statuses`. The note that nobody would be told names all nodes that have it."""
    notes: dict[str, ProblemData] = {}
    mute_nodes = []
    for node, status in statuses.items():
        for note in status.get("notes", ()):
            notes.setdefault(note["code"], note)
            if NOBODY_TOLD.matches(note):
                mute_nodes.append(node)
    if mute_nodes:
        notes[NOBODY_TOLD.code] = NOBODY_TOLD(mute_nodes=mute_nodes).as_problem()
    return list(notes.values())
