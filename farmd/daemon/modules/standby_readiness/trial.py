# SPDX-License-Identifier: Apache-2.0
"""Standby drills: the application starts on a clone of the standby's replica, and must answer there.

Users know such a *trial* as a standby drill. `farmd.mirror.node.trial` does it, as a process of its own. This
controller starts that when somebody asks or a trial is due, stops it when the standby is needed, and keeps the result.
A backup that is due (`backups`) is made from the same clone. A primary makes a clone only for a backup.
A deployment has a migration rehearsed on such a clone.
"""

from __future__ import annotations

import asyncio
import json
import math
import os
import time
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from pathlib import Path

from farmd.base.clock import seconds_until, utc_of_s
from farmd.base.errors import FarmError, reason_and_file
from farmd.base.files.durable import replace_file
from farmd.base.files.handles import scoped
from farmd.base.files.state_file import StateFile
from farmd.base.findings.catalogue.agent import STANDBY_TEST_ABORTED, STANDBY_TEST_INTERRUPTED
from farmd.base.findings.catalogue.module_commands import NOT_A_STANDBY, STANDBY_TEST_RUNNING
from farmd.base.findings.catalogue.restoring import BACKUP_NEEDS_REPLICA, NO_BACKUP_COMMAND
from farmd.base.findings.catalogue.trials import NO_STANDBY_TEST, TRIAL_GAVE_WAY
from farmd.base.net.codec import from_json, to_json
from farmd.base.net.rpc_format import answer_or_error, request_line
from farmd.client import module_path
from farmd.config.farm.values import FarmConfig
from farmd.config.mirror.reader import TRIAL_RESULT, TRIAL_RUNNING, TRIAL_WANTED, MirrorConfig
from farmd.daemon.modules.on_mirrors.backups import RECORD_FILE, ModuleBackups
from farmd.daemon.modules.standby_readiness.drill_fingerprints import StampReader
from farmd.daemon.modules.standby_readiness.trial_job import bare_job, job_of, rehearsal_job
from farmd.daemon.runtime.controller import Controller, StepResult
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.host.cgroups import ControlGroup
from farmd.host.launch import LastingProcess, Launcher
from farmd.mirror.datapath.guard_mounts import replica_path
from farmd.mirror.sandbox.job import STOP_PIPE, BackupJob, SandboxJob, TrialOutcome
from farmd.model.answers import BackupData, TrialData
from farmd.model.migrations import Rehearsal, RehearsalOrder
from farmd.model.runtime.events import ModuleEventType
from farmd.modules import memory
from farmd.modules.machine import ModuleState, Readiness
from farmd.modules.outside import EmitWithCause
from farmd.modules.supervisor import ModuleSupervisor
from farmd.modules.trial_record import TrialRecord

PASSED = ModuleEventType.TRIAL_PASSED
FAILED = ModuleEventType.TRIAL_FAILED
_STANDBY = (ModuleState.SECOND, Readiness.READY)
_POLL_S = 0.25
_POLLS_PER_LOOK = 8
"""Asking systemd whether the trial's process lives costs more than a poll of its files."""
_SETTLE_S = 15.0
"""A new standby is left alone for this long: the module may be about to move back."""
_STAMP_S = 10.0
_LONGEST_STAMP_S = 120.0
_STAMP_REST_FACTOR = 50
"""Fingerprints that take long, as in a huge directory, are taken less often."""
_ASK_S = 2.0
_FOOTPRINT_S = 15.0
_DATA_STAMP = "unreplicated"
"""The key of the fingerprint that says whether the primary has data outside the mirror."""
_RELEASE = "release"
"""The key of the fingerprint that says which release of a stack the primary runs."""


class StandbyTrial(Controller):
    """Runs the standby drills and backups of one mirror module on this node."""

    name = "trial"
    every_s = 5.0
    tolerates = (FarmError, OSError)

    def __init__(
        self,
        supervisor: ModuleSupervisor,
        mirror: MirrorConfig,
        folder: Path,
        launcher: Launcher,
        nodes: ClusterNodes,
        cluster: FarmConfig,
        emit: EmitWithCause,
    ) -> None:
        """Load the record of earlier drills from `folder`, the folder of `mirror`, and set up the module's backups.

        If the module has no backup settings, the state files of earlier backups are deleted.
        """
        super().__init__()
        config = supervisor.config
        assert config.pair is not None
        self._pair = config.pair
        self._supervisor = supervisor
        self._folder = folder
        self._launcher = launcher
        self._nodes = nodes
        self._reached = cluster.local_address_for
        self._emit_about = emit
        self._replicas = [(directory.path, replica_path(folder, directory)) for directory in mirror.directories]
        foreign = [shared.path for module in cluster.modules if module.name != config.name for shared in module.shared]
        self._stamps = StampReader(config, ControlGroup(f"{supervisor.identity}-checks/stamps"), foreign)
        unit = f"farm-trial@{config.name}.service"
        self._program = LastingProcess(unit, "farmd.mirror.node.trial", (str(folder),), folder / "trial.errors")
        self._file = StateFile.of_type(TrialRecord, folder / "trials.json", TrialRecord())
        self._record = self._file.read()
        self._is_running = self._has_pending_job() or (folder / TRIAL_RESULT).exists()
        self._is_asked = False
        """Whether somebody has asked for a drill that has not begun yet."""
        self._rehearsals: dict[RehearsalOrder, Rehearsal | None] = {}
        """The rehearsals whose results nobody has fetched. None: it waits or runs."""
        self._rehearsing: RehearsalOrder | None = None
        self.siblings: Iterable[StandbyTrial] = ()
        """The drill controllers of all modules on this node. Automatic drills run one at a time."""
        self._stamps_due_s = time.monotonic() + _SETTLE_S
        self._nightly_s = math.inf
        self._settled_s = self._stamps_due_s
        self.backups: ModuleBackups | None = None
        hold_mark = supervisor.first_mark.with_name(memory.BACKUPS_HELD)
        if settings := config.pair.backup:
            peer = config.pair.nodes[2 - mirror.node]
            held = [shared for shared in cluster.shared if not shared.nodes or cluster.me.name in shared.nodes]
            paths = tuple(shared.path for shared in held if shared.is_backed_up)
            paths += tuple(str(folder.path) for folder in cluster.uploads)
            self.backups = ModuleBackups(config.name, settings, folder, hold_mark, nodes, peer, emit, paths)
        else:
            StateFile(folder / RECORD_FILE, None).try_remove()
            StateFile(hold_mark, None).try_remove()
        supervisor.subscribe(self._follow_role)

    @property
    def last(self) -> TrialData:
        """The result of the last standby drill, and whether one runs now."""
        record = self._record
        name = self._supervisor.config.name
        return TrialData(
            at=utc_of_s(record.ended_s) if record.ended_s else "",
            good=not record.misses,
            text=record.text and f"{name} {record.text}",
            running=self._is_running or self._is_asked,
            passed_at=utc_of_s(record.passed_s) if record.passed_s else "",
            failure=record.failure and f"{name} {record.failure}",
            automatic=self._pair.tries_standby,
            impossible=record.impossible,
            has_served=record.has_served,
            lacks_data=record.lacks_data,
        )

    async def refuse_drill(self) -> None:
        """Raise FarmError if this node is no ready standby, the module can have no drill, or one was asked for."""
        name = self._supervisor.config.name
        if self._supervisor.displayed_state != _STANDBY:
            raise NOT_A_STANDBY.error(module=name, state=self._supervisor.state)
        with suppress(OSError):  # The trial reports that.
            await job_of(self._supervisor, self._reached)
        if self._is_asked or (self._is_running and not self._record.is_automatic):
            raise STANDBY_TEST_RUNNING.error(module=name)

    async def begin(self) -> None:
        """Ask for a standby drill, which the next step starts. Raises as `refuse_drill` does.

        It replaces a running automatic drill, which may predate a repair.
        """
        await self.refuse_drill()
        self._is_asked = True
        self.wake()

    async def rehearse(self, order: RehearsalOrder) -> Rehearsal | None:
        """Return the result of `order`, or None while it waits or runs. The first call needs a ready standby.

        A rehearsal replaces an automatic drill, but waits for a backup and for other rehearsals. Raises FarmError.
        """
        if order not in self._rehearsals:
            if self._supervisor.displayed_state != _STANDBY:
                raise NOT_A_STANDBY.error(module=self._supervisor.config.name, state=self._supervisor.state)
            self._rehearsals[order] = None
            self.wake()
        if result := self._rehearsals[order]:
            del self._rehearsals[order]
        return result

    def refuse_backup(self) -> None:
        """Raise FarmError if the module has no backup command or may make no backup, or this node cannot make one."""
        name = self._supervisor.config.name
        if self.backups is None:
            raise NO_BACKUP_COMMAND.error(module=name)
        if not (self._is_free() or self._serves()):
            raise BACKUP_NEEDS_REPLICA.error(module=name)
        self.backups.refuse_if_held()

    async def back_up(self) -> BackupData:
        """Ask for a backup that has passed `refuse_backup`, and return the state of the module's backups.

        It begins when no drill runs.
        """
        assert self.backups is not None
        self.backups.ask()
        self.wake()
        return self.backups.data

    async def known_failure(self) -> str:
        """Return why the last standby drill failed, if nothing that it depends on has changed since; else "".

        The result is also "" if automatic drills are off, or if comparing the fingerprints takes longer than `_ASK_S`.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(_ASK_S):
                record = self._record
                if (
                    self._pair.tries_standby
                    and record.failure
                    and not record.has_changed(await self._take_fingerprints())
                ):
                    return (
                        f"it {record.failure} (`farmctl module drill {self._supervisor.config.name} --standby` "
                        f"tries again)"
                    )
        return ""

    async def primary_fingerprint(self) -> dict[str, str]:
        """Return this primary's fingerprint for the standby's drills under the key "stamp"; empty unless it serves.

        The key "release" tells which release of a stack runs.
        """
        with suppress(OSError):
            if self._supervisor.serving:
                return {"stamp": await self._stamps.of_primary(), _RELEASE: self._supervisor.workload.running_release()}
        return {}

    async def step(self) -> StepResult:
        """Carry out a standby drill or backup that was asked for, is due, or was left by the previous farmd."""
        if self.backups:
            await self.backups.share()
        if not self._is_running:
            await self._request_what_is_due()
        if self._is_running:
            await self._run_to_end()
            if self.backups:
                await self.backups.share()
            # The first fingerprint is slow, and its long rest must not delay the drill after a repair.
            self._stamps_due_s = min(self._stamps_due_s, time.monotonic() + _SETTLE_S)
        return StepResult(again_s=_POLL_S if self._is_asked or self._next_rehearsal() else None)

    async def _request_what_is_due(self) -> None:
        """Request a standby drill if one is wanted or due, and a backup if one is due, together if possible."""
        if order := self._next_rehearsal():
            await self._request_rehearsal(order)
            return
        is_drill = self._is_asked or await self._is_due()
        if not is_drill and self._serves():
            await self._request_primarys_backup()
            return
        backup = None
        if self.backups:
            self.backups.is_asked &= self._is_free()
            is_quiet = time.monotonic() >= self._settled_s and not self._does_another_run()
            if is_drill or is_quiet or self.backups.is_asked:
                backup = await self.backups.standbys_job(at_once=self._is_asked)
        tries_backup = backup and self._pair.tries_standby and not self._record.impossible
        if is_drill or (tries_backup and await self._has_release()):
            await self._request_drill(backup)
        if backup and not self._is_running:
            await self._submit_job(replace(bare_job(self._supervisor), backup=backup))

    def _next_rehearsal(self) -> RehearsalOrder | None:
        return next((order for order, result in self._rehearsals.items() if result is None), None)

    async def _request_rehearsal(self, order: RehearsalOrder) -> None:
        try:
            job = await rehearsal_job(self._supervisor, self._reached, order)
        except (FarmError, OSError) as error:
            self._rehearsals[order] = Rehearsal(doubt=reason_and_file(error))
        else:
            self._rehearsing = order
            await self._submit_job(job)

    async def _has_release(self) -> bool:
        """Return whether this standby has the primary's release. A new mirror's first backup may come before that."""
        with suppress(FarmError, OSError):  # The drill reports that.
            return await self._supervisor.workload.has_release((await self._take_fingerprints()).get(_RELEASE))
        return True

    async def _request_primarys_backup(self) -> None:
        """Request a backup on this primary, if it has to make one."""
        if self.backups is None:
            return
        # During a pause somebody may be restoring the data by hand.
        is_quiet = not (self._supervisor.is_paused or self._does_another_run())
        if (is_quiet or self.backups.is_asked) and (backup := await self.backups.primarys_job()):
            await self._submit_job(replace(bare_job(self._supervisor), backup=backup))

    def _serves(self) -> bool:
        """Return whether the real application serves on this node, and is not being updated."""
        supervisor = self._supervisor
        return bool(supervisor.serving) and supervisor.machine.serves and not supervisor.placement.is_updated()

    def _is_in_the_way(self) -> bool:
        """Return whether the running job must end for the real application. Only a primary's backup runs beside it."""
        machine = self._supervisor.machine
        return machine.runs and (self._record.is_drill or not machine.serves)

    def _is_free(self) -> bool:
        """Return whether this node is a ready standby whose application is not being updated, and so may drill."""
        return self._supervisor.displayed_state == _STANDBY and not self._supervisor.placement.is_updated()

    def _follow_role(self) -> None:
        """Stop a running drill when the real application starts on this node.

        The application needs the memory, and may look for its processes. The supervisor calls this at each change.

        Also records when the real application serves on this node.
        """
        if self._supervisor.machine.runs:
            self._stamps_due_s = time.monotonic() + _SETTLE_S
            if self._is_running and self._is_in_the_way():
                self._stop()
        if self._supervisor.serving:
            self._save_record(self._record.served())

    def _stop(self) -> None:
        """Tell the drill's process to stop, through its pipe. Does nothing if none runs."""
        with suppress(OSError), scoped(os.open(self._folder / STOP_PIPE, os.O_WRONLY | os.O_NONBLOCK)) as pipe:
            os.write(pipe, b"\n")

    async def _is_due(self) -> bool:
        """Return whether an automatic drill should start now: at its time of day, or by the earlier drills' results.

        This may take new fingerprints and save them. No drill is due unless this node is a ready standby, nor while
        another module's drill runs.
        """
        now_s = time.monotonic()
        if not self._is_free():
            self._settled_s = now_s + _SETTLE_S
            self._stamps_due_s = now_s if self._is_awaited() else self._settled_s
            self._nightly_s = math.inf
            return False
        if now_s >= self._nightly_s:
            return not self._does_another_run()
        if self._pair.trial_at:
            left_s = seconds_until(self._pair.trial_at, datetime.now().astimezone())
            self._nightly_s = min(self._nightly_s, now_s + left_s + 1.0)  # Make sure that the minute has begun.
        if not self._pair.tries_standby or now_s < self._stamps_due_s:
            return False
        fingerprints = await self._take_fingerprints()
        rest_s = _STAMP_REST_FACTOR * (time.monotonic() - now_s)
        self._stamps_due_s = now_s + min(max(_STAMP_S, rest_s), _LONGEST_STAMP_S)
        if self._record.is_due(time.time(), fingerprints, is_daily=not self._pair.trial_at):
            if self._is_awaited():
                self._stamps_due_s = now_s
            is_ready = await self._supervisor.workload.has_release(fingerprints.get(_RELEASE))
            return is_ready and not self._does_another_run()
        if self._record.stamps:  # Fill in those that could not be taken before the trial.
            self._save_record(replace(self._record, stamps={**fingerprints, **self._record.stamps}))
        return False

    def _is_awaited(self) -> bool:
        """Return whether this is a stack or a guest before its first drill, for which `module add` waits."""
        return bool(self._supervisor.workload.drill_program) and not (self._record.began_s or self._record.has_served)

    def _does_another_run(self) -> bool:
        return any(sibling.last["running"] for sibling in self.siblings)

    async def _take_fingerprints(self) -> dict[str, str]:
        """Return the fingerprints of what a drill depends on, on this standby and on the primary, by kind.

        Those that cannot be taken are left out.
        """
        fingerprints = {"role": "standby"}
        with suppress(FarmError, OSError):
            fingerprints["standby"] = await self._stamps.of_standby(self._replicas)
            fingerprints["files"] = await self._stamps.of_files(self._record.paths)
        path = f"{module_path(self._supervisor.config.name)}/stamp"
        for peer in set(self._pair.nodes).intersection(self._nodes.others):
            with suppress(FarmError, KeyError):
                answer = await self._nodes.call(peer, "GET", path, within_s=_ASK_S)
                fingerprints["primary"] = answer.data["stamp"]
                fingerprints[_DATA_STAMP] = str(answer.data["has_unreplicated"])
                if release := answer.data[_RELEASE]:  # A primary of release 7227c079 lacks the key.
                    fingerprints[_RELEASE] = release
        return fingerprints

    async def _has_primary_unreplicated_data(self) -> bool:
        """Have the primary check now whether it has data outside the mirror.

        Without an answer, its fingerprint from before the drill counts.
        """
        path = f"{module_path(self._supervisor.config.name)}/footprint"
        for peer in set(self._pair.nodes).intersection(self._nodes.others):
            with suppress(FarmError):
                return bool((await self._nodes.call(peer, "GET", path, within_s=_FOOTPRINT_S)).data["unreplicated"])
        return self._record.trying.get(_DATA_STAMP) == str(True)

    async def _request_drill(self, backup: BackupJob | None) -> None:
        """Record the start of a standby drill, and write its job into the file that the drill's process reads.

        `backup` is a backup to make from the same clone, or None. If the job cannot be worked out, the drill ends with
        that error.
        """
        record = replace(self._record, makes_backup=False, is_drill=True)
        self._save_record(replace(record, began_s=time.time(), is_automatic=not self._is_asked))
        self._is_running = True
        self._is_asked = False
        self._nightly_s = math.inf
        fingerprints = await self._take_fingerprints() if self._pair.tries_standby else {}
        self._save_record(replace(self._record, trying=fingerprints))
        try:
            job = await job_of(self._supervisor, self._reached)
        except FarmError as error:
            await self._record_outcome(error, time.time())
        except OSError as error:
            await self._record_outcome(STANDBY_TEST_ABORTED.error(cause=reason_and_file(error)), time.time())
        else:
            await self._submit_job(replace(job, backup=backup))

    async def _submit_job(self, job: SandboxJob) -> None:
        """Mark the drill or backup `job` as running, and write it into the file that the drill's process reads.

        If the file cannot be written, the job is recorded as aborted.
        """
        self._is_running = True
        is_drill = job.is_drill and not job.rehearsal
        is_automatic = self._record.is_automatic or not is_drill
        self._save_record(
            replace(self._record, makes_backup=bool(job.backup), is_drill=is_drill, is_automatic=is_automatic)
        )
        try:
            await asyncio.to_thread(replace_file, self._folder / TRIAL_WANTED, request_line("trial", 1, to_json(job)))
        except OSError as error:
            await self._record_outcome(STANDBY_TEST_ABORTED.error(cause=reason_and_file(error)), time.time())

    async def _run_to_end(self) -> None:
        """Start the drill's process, wait for its result, and record that.

        The drill is stopped if the real application starts, an update begins, or a requested drill replaces it. If the
        process dies, nothing is recorded yet: the next call starts it again, and it then only removes the clone.
        """
        try:
            if self._has_pending_job():
                await self._launcher.start(self._program)
        except FarmError as error:
            (self._folder / TRIAL_WANTED).unlink(missing_ok=True)
            await self._record_outcome(error, time.time())
            return
        polls = 0
        while self._has_pending_job():
            polls += 1
            is_backing_up = self._record.makes_backup and self.backups and not self.backups.has_result
            is_wanted = self._is_asked or (self._record.is_automatic and self._next_rehearsal())
            is_replaced = is_wanted and not (is_backing_up or self._rehearsing)
            if is_replaced or self._is_in_the_way() or self._supervisor.placement.is_updated():
                self._stop()
            if polls % _POLLS_PER_LOOK == 0 and not await self._launcher.runs(self._program):
                return
            await asyncio.sleep(_POLL_S)
        await self._record_outcome(*self._read_result())
        (self._folder / TRIAL_RESULT).unlink(missing_ok=True)

    def _has_pending_job(self) -> bool:
        """Return whether the files of the drill's process show a job that is waiting or running."""
        return any((self._folder / name).exists() for name in (TRIAL_WANTED, TRIAL_RUNNING))

    def _read_result(self) -> tuple[TrialOutcome | FarmError, float]:
        """Return the outcome or error that the drill's process has left, and the Unix time at which it ended.

        If the result file is missing or unreadable, returns STANDBY_TEST_INTERRUPTED and the current time.
        """
        with suppress(OSError, ValueError, KeyError):
            file = self._folder / TRIAL_RESULT
            outcome = answer_or_error(json.loads(file.read_text()))
            return outcome if isinstance(outcome, FarmError) else from_json(TrialOutcome, outcome), file.stat().st_mtime
        return STANDBY_TEST_INTERRUPTED.error(), time.time()

    async def _record_outcome(self, outcome: TrialOutcome | FarmError, ended_s: float) -> None:
        """Save the `outcome` of a drill or backup that ended at the Unix time `ended_s`.

        A drill that passed emits an event. So does one that did not, except that an automatic drill reports only a new
        failure.
        """
        if self._record.makes_backup and self.backups:
            # The drills' rest does not grow with the backup's time.
            began_s = self._record.began_s + self.backups.conclude(outcome if isinstance(outcome, FarmError) else None)
            self._save_record(replace(self._record, makes_backup=False, began_s=began_s))
        if self._rehearsing:
            self._rehearsals[self._rehearsing], self._rehearsing = _rehearsal_in(outcome), None
        if not self._record.is_drill:
            self._is_running = False
            return
        fingerprints = dict(self._record.trying)
        if isinstance(outcome, TrialOutcome) and fingerprints.pop("files", None) is not None:
            with suppress(FarmError, OSError):
                fingerprints["files"] = await self._stamps.of_files(outcome.paths)
        lacks_data = isinstance(outcome, TrialOutcome) and outcome.good and await self._has_primary_unreplicated_data()
        if fingerprints and isinstance(outcome, TrialOutcome) and outcome.good:
            fingerprints[_DATA_STAMP] = str(lacks_data)
        self._is_running = False
        before = self._record
        if before.is_automatic and isinstance(outcome, FarmError) and TRIAL_GAVE_WAY.matches(outcome):
            self._save_record(replace(before.charged(ended_s), stamps={}))
            return
        if isinstance(outcome, FarmError) and NO_STANDBY_TEST.matches(outcome):
            text = f"can have no drill on its standby: {outcome.cause}. {outcome.next_step}"
            self._save_record(replace(before, stamps=fingerprints).ruled_out(ended_s, text, outcome.cause))
            if not before.is_automatic:
                self._emit_about(FAILED, text, f"it {text}", {"automatic": False})
            return
        record = replace(before.charged(ended_s), stamps=fingerprints, impossible="")
        record = _with_outcome(record, outcome, ended_s, lacks_data=lacks_data)
        self._save_record(record)
        event_data = {"automatic": record.is_automatic}
        if not record.misses:
            self._emit_about(PASSED, record.text, "", event_data)
        elif not (record.is_automatic and self._pair.tries_standby) or (record.failure and not before.failure):
            self._emit_about(FAILED, record.text, f"it {record.text}", event_data)

    def _save_record(self, record: TrialRecord) -> None:
        """Replace the stored results of this module's drills with `record`, writing the file only if they differ."""
        if record != self._record:
            self._record = record
            self._file.try_write(record)


def _rehearsal_in(outcome: TrialOutcome | FarmError) -> Rehearsal:
    if isinstance(outcome, FarmError):
        return Rehearsal(doubt=outcome.cause)
    return outcome.rehearsal or Rehearsal(doubt=outcome.message)


def _with_outcome(
    record: TrialRecord, outcome: TrialOutcome | FarmError, now_s: float, *, lacks_data: bool
) -> TrialRecord:
    """Return `record` updated with a drill's `outcome`: passed, failed, or without a verdict.

    `lacks_data` says that the primary has data outside the mirror, so an answer does not count as a pass.
    """
    if isinstance(outcome, FarmError):
        text = f"could not be tried on its standby: {outcome.subject}: {outcome.cause}. {outcome.next_step}"
        return record.missed(now_s, text, is_failure=False)
    if lacks_data:
        text = "has not passed its drill: it started on its standby, but without the data that lie outside its mirror"
        return record.answered_without_data(now_s, text)
    if outcome.good:
        text = (
            f"started on a clone of its standby's replica and answered after {outcome.seconds:.1f} s: {outcome.message}"
        )
        return record.passed(now_s, text)
    record = replace(record, paths=outcome.paths)
    if outcome.doubt and not record.passed_s:  # One pass has shown that the sandbox suits the application.
        text = f"could not be tried on its standby: {outcome.doubt}. In the drill, {outcome.message}"
        return record.missed(now_s, text, is_failure=False)
    return record.missed(now_s, f"did not work on a clone of its standby's replica: {outcome.message}", is_failure=True)
