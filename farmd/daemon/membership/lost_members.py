# SPDX-License-Identifier: Apache-2.0
"""Writes `lost` into farm.toml for the members that the cluster does without, and takes it out when they are back."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import replace

from farmd.base.phrases import listed
from farmd.cluster.engine.report import EngineReport
from farmd.config.farm.values import FarmConfig
from farmd.control.joining import farm_text
from farmd.control.revisions.change_lock import overtaken
from farmd.control.revisions.files import ClusterFiles
from farmd.control.revisions.revision import Revision
from farmd.daemon.changes.coordinator import ChangeCoordinator
from farmd.daemon.membership.absence import AbsenceWatch
from farmd.daemon.policy.lost_members import lost_members
from farmd.daemon.runtime.controller import Controller, StepResult
from farmd.model.cluster.nodes import SILENT

_TURN_S = 6.0
"""Each node leaves so much time to the one before it, whose farmd may be unable to act."""


class LostMembers(Controller):
    """Makes the revision. Planned work refuses it, and it is then tried again."""

    name = "lost-members"
    every_s = 2.0

    def __init__(
        self,
        config: FarmConfig,
        report: Callable[[], Awaitable[EngineReport]],
        absences: AbsenceWatch,
        coordinator: ChangeCoordinator,
    ) -> None:
        super().__init__()
        self._config, self._report, self._absences, self._coordinator = config, report, absences, coordinator
        self._began_with = coordinator.newest().rank
        self._due_since_ns: int | None = None

    async def step(self) -> StepResult:
        """Change the marks if they are wrong, and it is this node's turn."""
        config, gone = self._config, self._absences.gone
        if not (gone or config.lost):
            self._due_since_ns = None
            return StepResult()
        report = await self._report()
        lost = lost_members(config, report, gone)
        if lost == config.lost or not report.exclusive:
            self._due_since_ns = None
            return StepResult()
        self._due_since_ns = self._due_since_ns or report.at_ns
        before_me = sum(peer.id < config.me.id and peer.state not in SILENT for peer in report.peers)
        if report.at_ns - self._due_since_ns >= before_me * _TURN_S * 1e9:
            self._due_since_ns = report.at_ns + int(_TURN_S * 1e9)
            await self._coordinator.change(lambda basis: self._marked(basis, lost), "farmd")
        return StepResult()

    def _marked(self, basis: Revision, lost: frozenset[str]) -> tuple[ClusterFiles, str]:
        if basis.rank != self._began_with:  # The next farmd decides by the new files.
            raise overtaken(basis)
        changes = {"does without": lost - self._config.lost, "counts again on": self._config.lost - lost}
        why = " and ".join(f"{verb} {listed(sorted(names))}" for verb, names in changes.items() if names)
        return replace(basis.files, farm_toml=farm_text.with_lost(basis.files.farm_toml, lost)), f"the cluster {why}"
