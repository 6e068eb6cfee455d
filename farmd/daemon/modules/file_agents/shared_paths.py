# SPDX-License-Identifier: Apache-2.0
"""Keeps the sync agent running, tells it the view, and keeps clients away while this node lacks the current files."""

from __future__ import annotations

import asyncio
import hashlib
import os
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from starlette.requests import Request

import farmd
from farmd.base.clock import boot_ns
from farmd.base.errors import FarmError, reason_and_file, writing
from farmd.base.files.durable import replace_file
from farmd.base.findings.catalogue.migrations import DATA_ONLY_FROM_OPERATION
from farmd.base.findings.catalogue.sync import (
    NOTHING_IS_SHARED,
    SYNC_AGENT_DOWN,
    SYNC_AGENT_STARTING,
    SYNC_CONSOLE_CERTIFICATE,
    UNKNOWN_SYNC_WORD,
)
from farmd.base.findings.finding import Finding
from farmd.base.net.codec import from_json
from farmd.base.net.rpc_format import Message
from farmd.base.places import NAMED, NAMED_KEY
from farmd.base.privacy import HIDDEN
from farmd.cluster.engine.report import EngineReport
from farmd.cluster.node_tls.keys import make_from_farm
from farmd.config.farm.keyring import KeyRing
from farmd.config.farm.values import FarmConfig
from farmd.control.joining import certificates, founding
from farmd.daemon.modules.file_agents.sync_plans import LOSSES, sync_plan
from farmd.daemon.policy.eligibility import MET, Condition, unknown, unmet
from farmd.daemon.runtime.change_route import ChangeRoute, Prepared
from farmd.daemon.runtime.context import DaemonContext
from farmd.daemon.runtime.controller import UNTIL_WOKEN, Controller, StepResult
from farmd.daemon.runtime.eligibility import Eligibility
from farmd.daemon.runtime.engine import EngineSupervisor
from farmd.daemon.runtime.events import commanded_by
from farmd.daemon.runtime.process import KeptProcess, ProcessEvent
from farmd.daemon.runtime.routes import ApiRoute, Query, operation_of
from farmd.files.shared_paths import agent_calls as calls
from farmd.files.shared_paths.gate import SyncGate
from farmd.files.shared_paths.settings import SyncSettings
from farmd.host.launch import LastingProcess
from farmd.model.cluster.nodes import Role
from farmd.model.migrations import DataLineage
from farmd.model.plans import Consent
from farmd.model.runtime.callers import AccessRole
from farmd.model.runtime.events import EventType
from farmd.model.sync import CONSOLE_LINK, SyncData

UNIT = "farm-sync.service"
_CONDITION = "shared-paths"
_ACTIONS = ("publish", "compare", "rollback", "discard", "deploy", "clear", "describe", "export", "restate")
_LONGEST_CAUSE = 500
_ANSWER_S = 2.0
_ENGINE_S = 0.02
"""Pause between two polls for an engine that is starting. It must hear of the gate before the others let it in."""


class SharedPaths(Controller):
    """Runs the sync agent, and closes this node's *gate* to clients while its shared paths may be out of date.

    A node without shared paths has this controller too, to end what an earlier configuration has left.
    """

    name = "sync"
    every_s = 1.0
    wakes_on = (EventType.VIEW_STARTED, EventType.LEASE_LOST, EventType.LEASE_REGAINED, EventType.ENGINE_STARTED)

    def __init__(
        self,
        config: FarmConfig,
        ring: KeyRing,
        engine: EngineSupervisor,
        eligibility: Eligibility,
        daemon: DaemonContext,
        gate: SyncGate | None = None,
    ) -> None:
        super().__init__(daemon.emit)
        self.routes = (
            ApiRoute("/v1/sync", "Sync", self._get),
            ChangeRoute("/v1/sync", "SyncJob", self._begin),
            ApiRoute("/v1/sync/jobs/{job}", "SyncJob", self._job, least=AccessRole.ADMIN),
            ApiRoute("/v1/sync/jobs/{job}", "SyncJob", self._steer, "POST", is_command=False),
            ApiRoute("/v1/sync/history", "SyncHistory", self._history),
        )
        self._config, self._ring, self._engine, self._daemon = config, ring, engine, daemon
        self._settings = _agent_settings(config, ring)
        self._file = config.state_dir / "sync" / "settings.json"
        program = LastingProcess(
            UNIT, "farmd.files.shared_paths.agent", (str(self._file),), self._file.with_name("log")
        )
        self._process = KeptProcess(
            "the sync agent",
            Path(self._settings.socket),
            program,
            daemon.launcher,
            self._on_agent,
            self._on_process,
            "Try again in some seconds; if this persists, see `journalctl -u farm-sync`",
            self._prepare,
            slack=config.timing.slack,
        )
        self._gate = gate or SyncGate()
        self._is_ending = self._is_ready = False
        """Whether the agent has other settings and was told to end; and whether it has answered with our settings."""
        self._console: tuple[object, list[Finding]] = None, []
        """The versions whose certificate the console has got, and what was wrong with that."""
        holds = any(self._settings.holds(config.me.name, shared_path) for shared_path in self._settings.shared)
        self._gated = _gated_groups(config) if holds else frozenset()
        self._unneeded = {group: _unneeded_paths(config, group) for group in self._gated}
        self._eligibility = eligibility
        for group in self._gated:
            eligibility.report(group, _CONDITION, self._condition(group))

    async def run(self) -> None:
        """Keep the sync agent running and take steps until cancelled. The agent outlives this task."""
        async with asyncio.TaskGroup() as tasks:
            if self._settings.shared:
                tasks.create_task(self._process.run(lambda: True), name="sync agent")
            await super().run()

    async def step(self) -> StepResult:
        """Ask the sync agent whether this node's shared paths are current, and keep clients away while they are not.

        That condition is also reported before asking, because the agent may be slow to answer. Return the problems and
        the paths' versions for the status. Without shared paths, only end a leftover agent.
        """
        if not self._settings.shared:
            return await self._end_leftover_agent()
        try:
            report = await self._engine.report()
        except FarmError:
            return StepResult(self._open_findings.shown, self._step_data, again_s=_ENGINE_S)
        members = self._members(report)
        if not members:
            self._gate.away_ns = boot_ns()
        await self._apply_gate(report)
        me, findings = self._config.me.name, []
        try:
            await self._ask_agent(members)
        except FarmError as error:
            findings.append(SYNC_AGENT_DOWN(me=me, cause=error.cause))
        else:
            await self._apply_gate(await self._engine.report())
            findings += await self._update_console_certificate()
        return StepResult([*self._gate.findings(me, has_lease=bool(members)), *findings], [self._data()])

    # -- the gate ---------------------------------------------------------------------------------------------------

    def _members(self, report: EngineReport) -> list[str]:
        """Return the names of the view's nodes; none unless this node is among them and knows that
        the view is current.
        """
        view, me = report.view, self._config.me
        is_current = report.has_lease if me.role is Role.NODE else bool(report.heard)
        if view is None or me.id not in view.members or not is_current:
            return []
        return [member.name for member in self._config.members if member.id in view.members]

    def _condition(self, group: int) -> Condition:
        """Return whether this node's shared paths let it serve `group`, as a condition for `Eligibility`.

        It is met if they are current, unmet if they may be out of date, and unknown until the sync agent has asked the
        other nodes.
        """
        gate = self._gate.without(self._unneeded[group])
        if finding := gate.why_closed(self._config.me.name):
            return unmet(finding, is_planned=True)
        return MET if gate.is_open else unknown("the sync agent has not asked the other nodes yet")

    async def _apply_gate(self, report: EngineReport) -> None:
        """Tell the engine, for each group that needs the shared paths, whether this node's copies let it serve.

        A single-instance job that runs here goes on: its node may have lost the lease for a moment only. Does nothing
        if the engine's `report` is for another configuration.
        """
        if not self._engine.goes_by_our_config(report):
            return
        config, are_all_fit = self._config, self._gate.is_open
        for group in self._gated:
            is_job = config.groups[group].name in config.single
            runs_here = is_job and report.view is not None and report.view.weights[group][config.me.id]
            self._eligibility.report(group, _CONDITION, MET if are_all_fit or runs_here else self._condition(group))
        await self._eligibility.flush(report, *self._gated)

    async def _end_leftover_agent(self) -> StepResult:
        """End a sync agent that an earlier configuration with shared paths has left running."""
        if not await asyncio.to_thread(os.path.exists, self._settings.socket):
            return StepResult(again_s=UNTIL_WOKEN)
        try:
            await calls.EndSyncAgent().send(self._process.ask, within_s=_ANSWER_S)
        except FarmError:
            return StepResult(again_s=UNTIL_WOKEN)
        return StepResult()

    # -- the agent --------------------------------------------------------------------------------------------------

    def _prepare(self) -> None:
        """Write the sync agent's settings file and keys, before it starts."""
        ring, text = self._ring, self._settings.text()
        with writing(self._file.parent, "Make room there"):
            self._file.parent.mkdir(0o700, parents=True, exist_ok=True)
            others = (key for number, key in sorted(ring.keys.items()) if number != ring.active)
            make_from_farm(Path(self._settings.keys).parent, self._config.farm, (ring.keys[ring.active], *others))
            if not self._file.exists() or self._file.read_text() != text:
                replace_file(self._file, text.encode())

    async def _ask_agent(self, members: Sequence[str]) -> None:
        """Tell the sync agent the view's `members`, and record its status, which decides whether this node may serve.

        An agent with outdated settings is told to end. Raises FarmError if it does not answer.
        """
        status = await calls.GetSyncStatus(members, self._gate.away_ns).send(self._process.ask, within_s=_ANSWER_S)
        self._gate.record_status(status)
        self._is_ending = status["settings"] != self._settings.digest
        self._is_ready = not self._is_ending
        if self._is_ending:
            await calls.EndSyncAgent().send(self._process.ask, within_s=_ANSWER_S)  # A busy one ignores it.

    def _on_agent(self, event: Message) -> None:
        """Log an `event` from the sync agent, and wake this controller."""
        if event["type"]:
            self._emit(event["type"], event["text"], event["data"])
        self.wake()

    def _on_process(self, event: ProcessEvent) -> None:
        """Log that the sync agent's process has failed, hangs or was lost unexpectedly, and wake this controller."""
        self._is_ready = False
        if event.kind in ("failed", "hangs") or (event.kind == "lost" and not self._is_ending):
            self._emit(f"sync.agent_{event.kind}", event.text)
        self.wake()

    def _data(self) -> SyncData:
        status = self._gate.last_status
        paths, nodes = (status["paths"], dict(status["nodes"])) if status else ([], {})
        version = max((path["version"] for path in paths), default=0)
        return SyncData(version=version, paths=paths, nodes=nodes | ({self._config.me.name: version} if paths else {}))

    async def _update_console_certificate(self) -> list[Finding]:
        """Give the console the certificate from certbot's shared path when that has a new version.
        Return any problem.
        """
        paths = [path for path in self._data()["paths"] if path["is_certbots"] and path["state"] == "current"]
        if (versions := [path["version"] for path in paths]) != self._console[0] or self._console[1]:
            folders = [Path(path["directory"], CONSOLE_LINK) for path in paths]
            self._console = versions, await asyncio.to_thread(_install_console_certificate, folders, self._config.path)
        return self._console[1]

    # -- the API ----------------------------------------------------------------------------------------------------

    async def _get(self) -> SyncData:
        """Return this node's shared paths, with their versions and what was changed locally."""
        if self._settings.shared:
            with suppress(FarmError):  # Without an engine, the last answer has to do.
                members = self._members(await self._engine.report())
                await self._ask_agent(members)
            if self._gate.last_status is None:
                raise self._process.not_running_error()
        return self._data()

    def _refuse_unless_shared(self) -> None:
        if not any(self._settings.holds(self._config.me.name, shared_path) for shared_path in self._settings.shared):
            raise NOTHING_IS_SHARED.error(me=self._config.me.name)

    async def _call_agent(self, call: calls.SyncAgentCall[Any]) -> Mapping[str, Any]:
        """Send `call` to the sync agent and return its answer. Raises FarmError if nothing is shared or it is not
        ready.
        """
        self._refuse_unless_shared()
        if isinstance(call, calls.BeginSyncJob) and not self._is_ready:
            raise SYNC_AGENT_STARTING.error(me=self._config.me.name)
        answer = await call.send(self._process.ask, within_s=_ANSWER_S * self._config.timing.slack)
        return {key: value for key, value in answer.items() if key != "n"}

    async def _begin(
        self,
        request: Request,
        consent: Consent,
        *,
        action: str = "publish",
        paths: list[str] | None = None,
        note: str = "",
        scan: bool = False,
        version: int = 0,
        source: str = "",
        owner: str = "",
        roll: str = "",
        prefers_turns: bool = False,
        is_exact: bool = False,
        only_builds: bool = False,
        is_migration_empty: bool = False,
        data: dict[str, Any] | None = None,
        failure: str = "",
    ) -> Prepared:
        """Start a job on shared paths: publish, compare, rollback, discard or deploy.

        The caller then polls the job until it is over. `SyncRequest` explains the other fields.
        """
        if action not in _ACTIONS:
            raise UNKNOWN_SYNC_WORD.error(name="action", word=repr(action), known=_ACTIONS)
        is_in_operation = operation_of(request) in self._daemon.running_operations()
        if (data or is_migration_empty) and not is_in_operation:
            raise DATA_ONLY_FROM_OPERATION.error()
        self._refuse_unless_shared()
        accept = [code for code in consent.accept if code in LOSSES]
        paths = [str(path) for path in paths or ()]
        if source and action not in ("deploy", "compare"):
            raise UNKNOWN_SYNC_WORD.error(name="action", word=f"{action!r} with a source", known=["deploy"])
        if only_builds and action not in ("deploy", "rollback"):
            raise UNKNOWN_SYNC_WORD.error(name="action", word=f"{action!r} with a build", known=["deploy", "rollback"])
        by = commanded_by() or ""
        sync_request = calls.SyncRequest(
            paths,
            accept,
            note[:200],
            by,
            scan,
            version,
            source,
            owner,
            roll,
            prefers_turns,
            is_exact,
            only_builds,
            is_migration_empty,
            _lineage(data) if data else None,
            failure[:_LONGEST_CAUSE],
        )
        me, newest = self._config.me.name, self._data()["version"]
        plan = sync_plan(action, sync_request, me, newest, is_in_operation=is_in_operation)
        return Prepared(plan, partial(self._call_agent, calls.BeginSyncJob(action, sync_request)))

    async def _job(self, request: Request, job: str) -> Mapping[str, Any]:
        """Return the steps of a sync job, skipping the first `after`. Waits up to a second for a new step."""
        after = Query(request, {"after"}).number("after", int, 0, low=0)
        return await self._call_agent(calls.GetSyncJob(job, after))

    async def _steer(self, job: str, *, command: str, node: str = "", cause: str = "") -> Mapping[str, Any]:
        """Give a prepared deployment its next command. It rolls back by itself if nobody polls its job."""
        if command not in calls.STEERING:
            raise UNKNOWN_SYNC_WORD.error(name="command", word=repr(command), known=calls.STEERING)
        return await self._call_agent(calls.SteerSyncJob(job, command, node, cause[:_LONGEST_CAUSE]))

    async def _history(self, request: Request) -> Mapping[str, Any]:
        """Return the versions of the shared paths that this node can go back to."""
        history = await self._call_agent(calls.GetSyncHistory())
        if request.state.caller.role is not AccessRole.ADMIN:
            for rejected in history.get("rejected", ()):
                rejected["cause"] = HIDDEN  # Release 7227c079 has stored causes that quote a command without marks.
        return history


def _lineage(data: Mapping[str, Any]) -> DataLineage:
    try:
        return from_json(DataLineage, data, is_strict=True)
    except (LookupError, TypeError, ValueError):
        raise UNKNOWN_SYNC_WORD.error(name="data", word="this object", known=["schema", "copies", "stamp"]) from None


def _gated_groups(config: FarmConfig) -> frozenset[int]:
    """Return the indexes of the groups that get no clients while this node's shared paths are out of date.

    These are all groups that nodes share, and jobs with shared paths of their own. A mirror's register decides who
    serves it.
    """
    ungated = set()
    for module in config.modules:
        if module.pair or (module.has_one_owner and not module.shared and not module.application):
            ungated.add(module.name)
    return frozenset(group.index for group in config.groups if group.name not in ungated)


def _unneeded_paths(config: FarmConfig, group: int) -> frozenset[str]:
    """Return the shared paths that the clients of `group` do not depend on: those of other applications."""
    marks = [module.application for module in config.modules if module.name == config.groups[group].name]
    needed = {"", config.groups[group].name, *(mark.name for mark in marks if mark)}
    return frozenset(shared_path.path for shared_path in config.shared if shared_path.application not in needed)


def _agent_settings(config: FarmConfig, ring: KeyRing) -> SyncSettings:
    folder = config.state_dir / "sync"
    cluster = hashlib.blake2b(b"sync", digest_size=4, key=ring.hash_key).hexdigest()
    keys = hashlib.blake2b(ring.render().encode(), digest_size=4, key=ring.hash_key).hexdigest()
    return SyncSettings(
        me=config.me.name,
        addresses={member.name: str(member.addresses[0]) for member in config.members},
        witnesses=tuple(member.name for member in config.members if member.role is not Role.NODE),
        shared=tuple(shared_path for shared_path in config.shared if shared_path.path in config.shared_paths),
        base=str(config.path.absolute().parent),
        folder=str(folder / f"versions-{cluster}"),
        kept=str(folder / "kept"),
        keys=str(folder / "keys" / "witness"),
        socket=str(config.run_dir / "sync.sock"),
        slack=config.timing.slack,
        seed=hashlib.blake2b(b"sync checksums", digest_size=32, key=ring.hash_key).hexdigest(),
        api_socket=str(config.api_socket),
        stamp=f"{keys} {sys.version_info[:2]} {farmd.__version__} {os.stat(farmd.__file__).st_ctime_ns}",
    )


def _install_console_certificate(folders: Sequence[Path], farm_toml: Path) -> list[Finding]:
    """Install for the console the certificate that the first link among `folders` leads to, if there is one.

    Returns a finding if it cannot be read or its key does not fit.
    """
    target = farm_toml.absolute().parent
    for folder in (folder for folder in folders if folder.is_symlink()):
        try:
            chain, key = ((folder / name).read_text() for name in ("fullchain.pem", "privkey.pem"))
            if not certificates.belong_together(chain, key):
                raise ValueError("its key does not fit")
            if not (target / NAMED).exists() or (target / NAMED).read_text() != chain:
                founding.write_for_web(target, {NAMED_KEY: key, NAMED: chain})
        except (OSError, ValueError) as error:
            return [SYNC_CONSOLE_CERTIFICATE(folder=folder, cause=reason_and_file(error))]
        break
    return []
