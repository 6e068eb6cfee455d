# SPDX-License-Identifier: Apache-2.0
"""A change that is not in the table, for tests of what must work for every change."""

from __future__ import annotations

from dataclasses import dataclass, field

from farmd.base.findings.catalogue.upload_folders import NO_HELD_DELETION
from farmd.daemon.runtime.change_route import Prepared
from farmd.model.plans import ChangePlan, PlanStep, Risk


@dataclass
class Polisher:
    """A change that the console has never heard of."""

    risks: tuple[Risk, ...] = ()
    basis: str = ""
    needs_force: bool = False
    fails: bool = False
    runs: list = field(default_factory=list)

    async def prepare(
        self,
        thing: str,
        *,
        force: bool = False,
        times: int = 1,
        cloths: list[str] | None = None,
        node: str = "",
        password: str = "",
    ) -> Prepared:
        async def run():
            if self.fails:
                raise NO_HELD_DELETION.error(path=thing)
            self.runs.append((thing, force, times, cloths, node, password))
            return {"text": "done"}

        if self.needs_force and not force:
            raise NO_HELD_DELETION.error(path=thing)
        steps = (PlanStep("rub", f"Rub {cloths}"),)
        return Prepared(ChangePlan(f"Polish {thing} {node}", steps, self.risks, str(cloths), self.basis), run)
