# SPDX-License-Identifier: Apache-2.0
"""Remembers what was acknowledged to applications, and checks that a promoted replica has it."""

from __future__ import annotations

from tests.sim.mirror.disk import CELLS, Cell, Disk


class Violation(AssertionError):
    """A promise of the mirror was broken."""


class Ledger:
    """For each cell the newest version that was acknowledged and the newest that was synced.

    It also knows which version each version replaced. A replica keeps a version if it has this one or a later one built
    on it.
    """

    def __init__(self) -> None:
        self._replaced = [0, 0]
        self.acknowledged: dict[Cell, int] = {}
        self.synced: dict[Cell, int] = {}

    def new_version(self, over: int) -> int:
        self._replaced.append(over)
        return len(self._replaced) - 1

    def keeps(self, content: int, version: int) -> bool:
        while content > version:
            content = self._replaced[content]
        return content == version

    def wrote(self, cell: Cell, version: int) -> None:
        self.acknowledged[cell] = max(version, self.acknowledged.get(cell, 0))

    def check_promotion(self, name: str, disk: Disk, *, strict: bool) -> None:
        """A node becomes primary with what its disk shows. Raises Violation if a promised write is missing."""
        content = disk.content
        for cell in CELLS:
            synced = self.synced.get(cell)
            if synced is not None and not self.keeps(content[cell], synced):
                raise Violation(f"{name} serves without a synced write")
            acknowledged = self.acknowledged.get(cell, 0)
            if acknowledged and not self.keeps(content[cell], acknowledged):
                if strict and not any(self.keeps(version, acknowledged) for version in disk.lost.get(cell, ())):
                    raise Violation(f"{name} serves without an acknowledged write that no power loss took from it")
                # A local disk may lose such a write, too. From now on the present content is what counts.
                self.acknowledged[cell] = content[cell]
