# SPDX-License-Identifier: Apache-2.0
"""Runs Syncthing for each upload folder, and keeps a module's clients away while this node lacks its uploads."""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, ClassVar, cast

from farmd.base.clock import boot_ns
from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.upload_folders import HELD_DELETION_GREW, NO_HELD_DELETION, NO_SUCH_UPLOAD_FOLDER
from farmd.base.findings.finding import Finding
from farmd.base.net.codec import from_json, to_json
from farmd.base.phrases import counted
from farmd.cluster.engine.report import EngineReport
from farmd.config.farm.values import FarmConfig
from farmd.daemon.modules.file_agents.upload_agents import AgentKeeper
from farmd.daemon.policy.eligibility import MET, unknown, unmet
from farmd.daemon.runtime.change_route import ChangeRoute, Prepared
from farmd.daemon.runtime.controller import UNTIL_WOKEN, Controller, ControllerStatus, EmitEvent, StepResult
from farmd.daemon.runtime.eligibility import Eligibility
from farmd.daemon.runtime.engine import EngineSupervisor
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.daemon.runtime.routes import ApiRoute
from farmd.files.upload_folders import review
from farmd.files.upload_folders.gate import UploadGate
from farmd.files.upload_folders.records import AgentState, CopyReport, CopyStatus
from farmd.model.cluster.nodes import NodeId, Role
from farmd.model.cluster.unavailability import Unavailability
from farmd.model.plans import ChangePlan, PlanStep, Risk
from farmd.model.runtime.events import EventType
from farmd.model.upload_folders import (
    KEPT_DAYS,
    UPLOADS_CONDITION,
    HeldDeletionData,
    KeptFilesData,
    UndeletedData,
    UploadFolderData,
)

_REPORTS = "/v1/upload-folders/reports"
_ASK_S = 2.0
_CATCHING_UP_S = 0.5
_BRIEF_S = 5.0
"""After a partition this short, TCP goes on sooner than Syncthing would connect again."""
_ENGINE_S = 0.02
"""Pause between two polls for an engine that is starting. It must hear of the gate before the others let it in."""

NodeReports = Mapping[str, CopyReport]
"""One node's reports, by the path of the upload folder."""


@dataclass(frozen=True, slots=True)
class UndeleteBody:
    """The kept versions to bring back into the upload folder `path`: by name, when each was set aside."""

    MOST_BYTES: ClassVar[int] = 1 << 20
    path: str
    versions: dict[str, int]


class UploadFolders(Controller):
    """Looks after all upload folders. Without any, it only answers the API."""

    name = "uploads"
    every_s = 2.0
    wakes_on = (EventType.VIEW_STARTED, EventType.LEASE_LOST, EventType.LEASE_REGAINED, EventType.ENGINE_STARTED)

    def __init__(
        self,
        config: FarmConfig,
        hash_key: bytes,
        engine: EngineSupervisor,
        eligibility: Eligibility,
        nodes: ClusterNodes,
        emit: EmitEvent,
    ) -> None:
        super().__init__(emit)
        self.routes = (
            ApiRoute(_REPORTS, "UploadReports", self._reports),
            ApiRoute("/v1/upload-folders/kept", "KeptFiles", self._kept, "POST", is_command=False),
            ApiRoute("/v1/upload-folders/undelete", "Undeleted", self._undelete, "POST"),
            ChangeRoute("/v1/upload-folders/confirm", "HeldDeletion", self._prepare_confirmation),
            ApiRoute("/v1/upload-folders/refill", "HeldDeletion", self._refill, "POST"),
        )
        self._config, self._engine, self._eligibility, self._nodes = config, engine, eligibility, nodes
        cluster_id = hashlib.blake2b(b"uploads", digest_size=4, key=hash_key).hexdigest()
        folders = config.uploads if config.me.role is Role.NODE else ()
        self._agents = {str(folder.path): AgentKeeper(config, folder, cluster_id) for folder in folders}
        self._gates = {path: UploadGate(_now_s()) for path in self._agents}
        modules = {folder.module for folder in folders}
        self._groups = {group.name: group.index for group in config.groups if group.name in modules}
        self._has_begun = self._was_away = False
        self._lease_lost_s: float | None = None
        for group in self._groups.values():
            eligibility.report(group, UPLOADS_CONDITION, unknown("farmd has not looked at the upload folders yet"))
            eligibility.tolerate(group, UPLOADS_CONDITION, True)

    def on_event(self, kind: str, data: Mapping[str, Any]) -> None:
        """Close all gates as soon as the lease is lost: it may be back before the next step."""
        if kind == EventType.LEASE_LOST:
            self._lease_lost_s = _now_s()
            self._note_absence()
        super().on_event(kind, data)

    async def step(self) -> StepResult:
        """Ask the view's other nodes how far they are, keep the agents running, and open or close the gates."""
        if not self._agents:
            return StepResult(again_s=UNTIL_WOKEN)
        try:
            report = await self._engine.report()
        except FarmError:
            return StepResult(self._open_findings.shown, again_s=_ENGINE_S)
        peer_ids = self._peers_in_view(report)
        if peer_ids is None:
            self._note_absence()
        elif not self._has_begun:
            self._resume(report)
        if not self._has_begun:
            self._has_begun = True
            self._report_conditions()
        if peer_ids is not None:
            await self._end_absence()
        reports = await self._ask_peers(peer_ids or [])
        findings: list[Finding] = []
        for path, agent in self._agents.items():
            peers = {node: node_reports.get(path) for node, node_reports in reports.items()}
            own = agent.read_status()
            if self._gates[path].is_open and review.is_not_in_use(agent.folder, own):
                self._gates[path].open("")  # The node serves as before, so that all can restart one by one.
            elif not self._was_away:
                self._gates[path].update(own, peers, _now_s())
            if own:
                findings += review.troubles(agent.folder, self._config.me.name, own, peers)
            agent.learn(peers)
        behind = self._report_conditions()
        await asyncio.gather(*(agent.keep_running() for agent in self._agents.values()))
        is_settled = all(self._data(path)["state"] in ("current", "halted") for path in self._agents)
        findings += [] if self._was_away else behind
        return StepResult(findings, again_s=None if is_settled else _CATCHING_UP_S)

    async def show(self) -> ControllerStatus:
        """Return each folder's present state, and the findings of the last step."""
        return ControllerStatus([self._data(path) for path in self._agents], self._open_findings.shown)

    def _peers_in_view(self, report: EngineReport) -> list[NodeId] | None:
        """Return the other nodes of the view in `report`; None unless this node is in it, and has its lease."""
        view, me = report.view, self._config.me
        if view is None or me.id not in view.members or not report.has_lease:
            return None
        return [node.id for node in self._config.nodes if node != me and node.id in view.members]

    def _note_absence(self) -> None:
        """Close all gates, because other nodes may take uploads that this node does not hear of."""
        self._was_away = True
        for gate in self._gates.values():
            gate.close(_now_s())
        self._report_conditions()

    async def _end_absence(self) -> None:
        """Let the gates open again. After a long loss of the lease, have each Syncthing connect anew."""
        lost_s, self._lease_lost_s, self._was_away = self._lease_lost_s, None, False
        for agent in self._agents.values() if lost_s and _now_s() - lost_s > _BRIEF_S else ():
            await asyncio.to_thread(agent.reset_connections)

    def _resume(self, report: EngineReport) -> None:
        """Open the gates of the modules whose clients this node has, so that a restart of farmd moves none."""
        for path, agent in self._agents.items():
            group = self._groups.get(agent.folder.module)
            is_known = group is not None and self._engine.goes_by_our_config(report)
            flag = report.unavailability(self._config.me.id, group) if group is not None and is_known else None
            if not self._was_away and (flag is None or flag < Unavailability.NOT_WELL):
                self._gates[path].open("")

    def _report_conditions(self) -> list[Finding]:
        """Tell `Eligibility` for each module whether all its gates are open. Return a finding for each closed one."""
        behind = {}
        for path, agent in self._agents.items():
            if not self._gates[path].is_open:
                behind[agent.folder] = review.behind(agent.folder, self._config.me.name, agent.read_status())
        for module, group in self._groups.items():
            finding = next((finding for folder, finding in behind.items() if folder.module == module), None)
            self._eligibility.report(group, UPLOADS_CONDITION, unmet(finding, is_planned=True) if finding else MET)
        return list(behind.values())

    async def _ask_peers(self, peer_ids: list[NodeId]) -> dict[str, NodeReports]:
        """Return the reports of the nodes `peer_ids`, by name. A silent node has none."""
        reports: dict[str, NodeReports] = {}
        for node, answer in (await self._nodes.call_all("GET", _REPORTS, within_s=_ASK_S, only=peer_ids)).items():
            reports[node] = {}
            if not isinstance(answer, FarmError):
                with suppress(ValueError, TypeError, KeyError):
                    reports[node] = from_json(dict[str, CopyReport], answer.data["folders"])
        return reports

    def _data(self, path: str) -> UploadFolderData:
        agent, gate, now_s = self._agents[path], self._gates[path], _now_s()
        own = agent.read_status() or CopyStatus("", now_s, AgentState.STARTING)
        state = "halted" if own.state.is_halted else "current" if gate.is_open else "behind"
        return UploadFolderData(
            module=agent.folder.module,
            path=path,
            state="starting" if own.state is AgentState.STARTING and not own.held else state,
            held_files=own.held.count if own.held else 0,
            files=own.files,
            lacking_files=own.lacking,
            behind_seconds=int(now_s - (gate.behind_since_s or now_s)),
            free_bytes=own.free_bytes,
            conflicts=own.conflicts,
            kept_in=own.kept_in,
        )

    # -- the API ----------------------------------------------------------------------------------------------------

    async def _reports(self) -> Mapping[str, Any]:
        """Return what the other nodes must know about this node's copy of each upload folder."""
        reports = {}
        for path, agent in self._agents.items():
            own = agent.read_status() or CopyStatus("", _now_s(), AgentState.STARTING)
            complete = [device for device, index in own.peers.items() if index.is_complete]
            is_current, age_s = self._gates[path].is_open, _now_s() - own.at_s
            reports[path] = CopyReport(own.state, age_s, is_current, own.device, own.sequence, complete, own.owner)
        return {"folders": to_json(reports, dict[str, CopyReport])}

    async def _kept(self, *, path: str, since: int, below: str = "", after: str = "") -> KeptFilesData:
        """List the files that other nodes have deleted or overwritten in the upload folder `path`.

        Each comes with the oldest version that this node has set aside `since` a time, in seconds since 1970. Only
        names at or `below` one count, and the page begins `after` a name.
        """
        return cast(KeptFilesData, await self._agent(path).run_program("kept", since_s=since, below=below, after=after))

    async def _undelete(self, body: UndeleteBody) -> UndeletedData:
        """Bring kept versions of files back into an upload folder."""
        return cast(UndeletedData, await self._agent(body.path).run_program("undelete", versions=body.versions))

    async def _prepare_confirmation(self, *, path: str, files: int) -> Prepared:
        """Let the deletion that this node holds back in the upload folder `path` reach all nodes.

        `files` is the `held_files` that the caller has seen. If more are gone by now, the hold stays.
        """
        missing, me = self._held_files(path), self._config.me.name
        if missing > files:
            raise HELD_DELETION_GREW.error(path=path, me=me, missing=missing, confirmed=files)
        step = PlanStep("delete", f"The other nodes delete the {counted(missing, 'file')} that {me} lacks", me)
        risk = Risk("files-deleted", f"Clients get those files no more. The nodes keep them for {KEPT_DAYS} days")
        plan = ChangePlan(f"Confirm the deletion in {path}", (step,), (risk,), basis=str(files))
        return Prepared(plan, partial(self._confirm, path, missing))

    async def _confirm(self, path: str, missing: int) -> HeldDeletionData:
        await self._agent(path).run_program("confirm", files=missing)
        return HeldDeletionData(path=path, files=missing)

    async def _refill(self, *, path: str) -> HeldDeletionData:
        """Undo the deletion that this node holds back in the upload folder `path`, with the other nodes' files."""
        missing = self._held_files(path)
        await self._agent(path).run_program("refill")
        return HeldDeletionData(path=path, files=missing)

    def _held_files(self, path: str) -> int:
        """Return the size of the held deletion in the upload folder `path`. Raises FarmError without one."""
        own = self._agent(path).read_status()
        if own is None or own.held is None:
            raise NO_HELD_DELETION.error(path=path)
        return own.held.count

    def _agent(self, path: str) -> AgentKeeper:
        """Return the agent of the upload folder `path`. Raises NotFound."""
        if path not in self._agents:
            raise NO_SUCH_UPLOAD_FOLDER.error(path=path, known=list(self._agents), none=not self._agents)
        return self._agents[path]


def _now_s() -> float:
    """Return the time by the clock that the agents use, too."""
    return boot_ns() / 1e9
