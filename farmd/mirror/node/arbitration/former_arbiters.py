# SPDX-License-Identifier: Apache-2.0
"""Remembers, also over a restart, which arbiters this node has left since its replica got its generation.

The register of such an arbiter may still name that generation, although the replica is stale: 1. both nodes change to
another arbiter, which lets the peer go on alone; 2. this node returns to the former arbiter, which grants its claim.
"""

from __future__ import annotations

import json
from contextlib import suppress
from pathlib import Path

from farmd.mirror.datapath.flag_file import FlagFile
from farmd.model.mirror.generation import Generation


class FormerArbiters:
    """The arbiters that this node used before, named as in mirror.toml. Kept in memory if the file is unwritable."""

    def __init__(self, folder: Path) -> None:
        self._file = FlagFile(folder / "arbiters")
        self._current = ""
        self._left_at: dict[str, str] = {}
        """For each former arbiter: the generation of this replica when the node left it."""
        with suppress(ValueError):  # The file is missing or damaged.
            self._current, self._left_at = json.loads(self._file.detail)

    def set_current(self, arbiter: str, generation: Generation) -> None:
        """Record that this node uses `arbiter` from now on, while its replica has `generation`."""
        if arbiter != self._current:
            left = self.left_at(generation) | {self._current} - {""}
            self._current, self._left_at = arbiter, dict.fromkeys(left, str(generation))
            self._write()

    def trust_current(self) -> None:
        """Remove the current arbiter from the former ones. Call when the peer uses it too, and has
        not gone on alone.
        """
        if self._left_at.pop(self._current, None):
            self._write()

    def left_at(self, generation: Generation) -> set[str]:
        """Return the arbiters that this node has left while its replica had `generation`."""
        return {arbiter for arbiter, then in self._left_at.items() if then == str(generation)}

    def _write(self) -> None:
        with suppress(OSError):
            self._file.set(json.dumps([self._current, self._left_at]).encode())
