# SPDX-License-Identifier: Apache-2.0
"""Runs `farmctl mirror diff` and `verify`: one comparison of both replicas at a time, while they are in use."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass, field, replace
from typing import Any

from farmd.base.envelope import error_data
from farmd.base.errors import FarmError, TimedOut, reason_and_file
from farmd.base.findings.catalogue.agent import COMPARISON_RUNNING, PEER_NOT_CONNECTED, VERIFY_INCONCLUSIVE
from farmd.base.tasks import Tasks
from farmd.files.copying.checksum import Difference, DifferenceKind, PassMode, Reads
from farmd.mirror.node.replication.primary import PrimarySide
from farmd.mirror.node.replication.resync import (
    NOT_COMPARED,
    PROBE_BYTES,
    Resync,
    RunningWork,
    TooManyFindings,
    changes_frozen,
    disk_errors,
)
from farmd.mirror.protocol import commands as do
from farmd.mirror.protocol import events as on
from farmd.mirror.protocol.requests import MirrorRequest, ResyncRequest, VerifyRequest
from farmd.mirror.resync import gentle
from farmd.mirror.resync.frames import WRITE_LESS
from farmd.mirror.resync.recheck import is_unchanged_since, paths_to_recheck

_NAMES_SHOWN = 500
_RECHECK_TRIES = 3
"""How many tries a verify has to compare the differing names again. Under load the first try may take too long."""
_SURELY_APPLIED_NS = 60 * 1_000_000_000
"""A change that is this old counts as applied by the peer, in every `ack` mode."""


@dataclass(slots=True)
class Job:
    """One verify or diff. `what`: "verify" or "diff"; `state`: running, done or failed."""

    what: str
    number: int
    state: str = "running"
    result: dict[str, Any] = field(default_factory=dict)


class Comparisons:
    """Starts comparisons. `job` is the running comparison, or else the last that ran."""

    def __init__(
        self,
        resync: Resync,
        primary: PrimarySide,
        post: Callable[[on.MirrorInput], None],
        tasks: Tasks,
        submit: Callable[[MirrorRequest, float], Awaitable[None]],
        epoch: Callable[[], int],
    ) -> None:
        """Start with no comparison running.

        `post` gives the state machine an event, and `submit` gives it a request with a timeout in seconds. `tasks` end
        with the connection to the peer. `epoch` returns the current epoch, for a new replication stream after a repair.
        """
        self._resync, self._primary, self._post = resync, primary, post
        self._tasks, self._submit, self._epoch = tasks, submit, epoch
        self.job: Job | None = None
        self._requested: Job | None = None
        """The verify for which `begin` awaits the core's answer."""
        self._is_gentle = False
        """Nobody waits for the requested verify, so it must not hold applications up."""
        self._repair_is_open = False
        """A repair of the peer's replica is not complete. After a failed repair this stays True until the next
        verify."""

    async def begin(
        self, what: PassMode, timeout_s: float, *, connected: bool, repair: bool = False, is_gentle: bool = False
    ) -> Job:
        """Start a diff or a verify (`what`) of both replicas in the background, and return its job.

        A verify first waits up to `timeout_s` for the state machine's consent; with `repair` it also overwrites what
        differs on the peer. Raises PeerError if the peer is not `connected`, and Refused if a comparison or resync
        runs, or this node may not verify. With `is_gentle` a verify leaves large, busy files out: see `gentle`.
        """
        self.refuse_to_begin(what, connected=connected)
        before = self.job
        job = self.job = Job(what.name.lower(), (before.number if before else 0) + 1)
        if what is PassMode.DIFF:
            self._tasks.start(self._run_job(job, self._diff()))
            return job
        self._requested, self._is_gentle = job, is_gentle
        try:
            await self._submit(VerifyRequest(repair), timeout_s)
        except FarmError:
            self.job, self._requested = before, None
            raise
        return job

    def refuse_to_begin(self, what: PassMode, *, connected: bool) -> None:
        """Raise PeerError if the peer is not `connected`, and Refused if a comparison or resync runs."""
        if not connected:
            raise PEER_NOT_CONNECTED.error(command=what.name.lower())
        running = self._resync.running or (self.job if self.job is not None and self.job.state == "running" else None)
        if running is not None:
            raise COMPARISON_RUNNING.error(command=what.name.lower(), running=running.what)

    async def _run_job(self, job: Job, work: Coroutine[Any, Any, dict[str, Any]]) -> None:
        try:
            job.result = await work
            job.state = "done"
        except (OSError, TimeoutError, FarmError) as error:
            job.state, job.result = "failed", {"error": reason_and_file(error)}
            if isinstance(error, FarmError):
                job.result["failure"] = error_data(error)

    def on_peer_lost(self) -> None:
        """Mark the running comparison, if any, as failed because the peer was lost.

        The job's task cannot do that: the task may be cancelled before it starts.
        """
        if self.job is not None and self.job.state == "running":
            self.job.state, self.job.result = "failed", {"error": "the peer was lost"}

    def verify(self, command: do.Verify) -> None:
        """Start the verify that `begin` asked for, now that the state machine allows it with `command`.

        Does nothing if `begin` has timed out meanwhile.
        """
        job, self._requested = self._requested, None
        if job is not None:
            job.state, job.result = "running", {}  # The request may have waited while a connection was lost.
            work = self._verify_gently(command) if self._is_gentle else self._verify(command)
            self._tasks.start(self._run_job(job, work))

    async def _diff(self) -> dict[str, Any]:
        """Compare both replicas without changing them. Return the report, with an estimate of a resync's duration."""
        began = time.monotonic()
        counters, findings = await self._compare_all(PassMode.DIFF)
        estimate_s = self._estimate_s(counters, time.monotonic() - began)
        return self._outcome(counters, findings) | {"estimate_s": estimate_s}

    def _estimate_s(self, counters: dict[str, int], took_s: float) -> float:
        """Return how many seconds a resync would take, from the `counters` of a diff that took `took_s` seconds."""
        probe_s, limit = counters["probe_ns"] / 1e9, self._resync.ceiling_bytes_s
        seconds_per_byte = max(probe_s / PROBE_BYTES, 1 / limit if limit else 0.0)
        return round(max(took_s - probe_s, 0.0) + counters["bytes_differing"] * seconds_per_byte, 3)

    async def _verify(self, command: do.Verify) -> dict[str, Any]:
        """Compare the peer's replica with this node's, repair it if `command` says so, and return the report.

        The result is saved and posted to the state machine. If a repair is interrupted, a resync is requested.
        """
        epoch = self._epoch()
        self._repair_is_open = False
        try:
            counters, findings = await self._find_differences(epoch, repair=command.repair)
        finally:
            if self._repair_is_open:
                # The repair was interrupted. No log names the files that are half repaired, so everything must be
                # compared.
                self._post(on.Requested(ResyncRequest(by_person=False)))
        result = self._outcome(counters, findings) | {"repaired": command.repair}
        not_compared = counters["errors"] + counters["files_changing"]
        differences = 0 if command.repair else result["differences"]
        self._save_result(differences, not_compared, has_disk_errors=bool(result["disk_errors"]))
        self._post(on.VerifyEnded(command.session, differences, not_compared))
        return result

    async def _verify_gently(self, command: do.Verify) -> dict[str, Any]:
        """Compare the replicas as `_verify` does, but freeze changes only for moments, and repair nothing."""
        try:
            counters, findings = await self._compare_all(PassMode.VERIFY)
        except TooManyFindings as error:
            counters, findings = None, error.first_findings
            too_many = error
        confirmed = await gentle.confirm_gently(
            findings, self._resync.root, self._settle, self._compare_again, self._compare_frozen
        )
        differences = sum(finding.kind not in NOT_COMPARED for finding in confirmed.lasting)
        not_compared = len(confirmed.lasting) - differences
        if differences or (counters and not self._resync.last_verify.differences):
            self._save_result(differences, not_compared, has_disk_errors=bool(disk_errors(confirmed.lasting)))
        if counters is None:
            raise too_many
        self._post(on.VerifyEnded(command.session, differences, not_compared + len(confirmed.busy)))
        counters |= {"errors": not_compared, "files_changing": len(confirmed.busy)}
        busy = [replace(finding, kind=DifferenceKind.CHANGING) for finding in confirmed.busy]
        return self._outcome(counters, [*confirmed.lasting, *busy]) | {"repaired": False}

    async def _settle(self) -> None:
        """Return when the peer has applied every change that began before. Raises TimedOut if it is too far behind."""
        try:
            async with changes_frozen(self._primary):
                await self._primary.await_acks(gentle.FREEZE_S)
        except TimeoutError as error:
            raise VERIFY_INCONCLUSIVE.error(freeze_s=gentle.FREEZE_S, write_less=WRITE_LESS) from error

    async def _compare_again(self, names: tuple[bytes, ...]) -> list[Difference]:
        """Compare the paths `names` while applications write, and return the first differences."""
        try:
            return (await self._compare_all(PassMode.VERIFY, names))[1]
        except TooManyFindings as error:
            return error.first_findings

    async def _compare_frozen(self, names: tuple[bytes, ...]) -> list[Difference]:
        """Compare the paths `names` while changes are frozen for a moment. Raises TimedOut if that is too short."""
        return (await self._recheck(self._epoch(), names, repair=False, freeze_s=gentle.FREEZE_S))[1]

    async def _find_differences(self, epoch: int, *, repair: bool) -> tuple[dict[str, int], list[Difference]]:
        """Compare the replicas while they are in use. Return the counters and the confirmed differences.

        A file that is being written differs for a moment. So names that differ are compared again while changes are
        frozen and the peer has applied all earlier ones. With `repair`, that second comparison also makes them equal,
        and restarts the replication stream under `epoch`. On TimedOut or TooManyFindings, the unconfirmed findings are
        saved before the error is raised.
        """
        began_ns, findings = time.time_ns(), list[Difference]()
        try:
            counters, findings = await self._compare_all(PassMode.VERIFY)
            if not findings:
                return counters, []
            again, findings = await self._recheck_with_retries(epoch, findings, repair=repair)
        except (TimedOut, TooManyFindings) as error:
            await self._note_unfinished(
                error.first_findings if isinstance(error, TooManyFindings) else findings, began_ns
            )
            raise
        for counter, kind in (("errors", DifferenceKind.UNREADABLE), ("files_changing", DifferenceKind.CHANGING)):
            paths = [finding.path for finding in findings if finding.kind is kind]
            counters[counter] = again[counter] - (len(paths) - len(set(paths)))  # a name may be reported twice
        return counters, list(dict.fromkeys(findings))  # a new directory is found twice: by name and by contents

    async def _note_unfinished(self, findings: list[Difference], began_ns: int) -> None:
        """Save the unconfirmed `findings` of a verify that began at `began_ns`, and timed out or found too much.

        A finding counts as a difference if its file has not changed since a minute before the verify. The others count
        as not compared: perhaps they were just being written, so they must not prevent a failover. Nothing is saved if
        an earlier verify's differences are still on record.
        """
        root, since_ns = self._resync.root, began_ns - _SURELY_APPLIED_NS
        differences = await asyncio.to_thread(
            sum,
            (
                finding.kind not in NOT_COMPARED and is_unchanged_since(root, finding.path, since_ns)
                for finding in findings
            ),
        )
        # An unfinished verify must not overwrite the differences that an earlier verify found.
        if findings and not self._resync.last_verify.differences:
            self._save_result(differences, len(findings) - differences, has_disk_errors=bool(disk_errors(findings)))

    def _save_result(self, differences: int, not_compared: int, *, has_disk_errors: bool) -> None:
        """Save a verify's counts of differing and of uncompared names, and send them to the peer.

        `has_disk_errors` says that this node's disk could not read some files. If a count is not 0, the caches of files
        known to be equal are deleted, so that the next comparison skips no file.
        """
        self._resync.last_verify.record_result(differences, not_compared, has_disk_errors=has_disk_errors)
        if differences or not_compared:
            # The checksum engine's *memo* lists the files that a comparison may skip while they are unchanged.
            # The memo may list a damaged file as equal. If the memo were kept:
            # 1. A comparison of everything skips that file.
            # 2. That comparison ends and clears `last_verify`, so the status no longer shows the difference.
            self._resync.delete_memos()

    async def _recheck_with_retries(
        self, epoch: int, findings: list[Difference], *, repair: bool
    ) -> tuple[dict[str, int], list[Difference]]:
        """Compare the names in `findings` again while changes are frozen. Return the counters and the differences.

        With `repair`, differing files are copied to the peer, and the replication stream restarts under `epoch`. A
        timeout is retried, up to three tries in all, unless a repair has begun.
        """
        names = paths_to_recheck(findings, self._resync.root)
        for attempt in range(1, _RECHECK_TRIES):
            try:
                return await self._recheck(epoch, names, repair=repair)
            except TimedOut:
                if self._repair_is_open:
                    raise
                await asyncio.sleep(attempt)  # applications go on meanwhile
        return await self._recheck(epoch, names, repair=repair)

    async def _compare_all(
        self, mode: PassMode, only: tuple[bytes, ...] | None = None
    ) -> tuple[dict[str, int], list[Difference]]:
        """Compare the contents of all files, or `only` some, in one pass of `mode`. Return counters and differences."""
        self._resync.running = RunningWork(mode.name.lower())
        try:
            return await self._resync.run_pass(mode, Reads.CONTENTS, only=only)
        finally:
            self._resync.running = None

    async def _recheck(
        self, epoch: int, names: tuple[bytes, ...], *, repair: bool, freeze_s: float = 0.0
    ) -> tuple[dict[str, int], list[Difference]]:
        """Compare the paths `names` again while changes are frozen. Return the counters and the differences.

        With `repair`, differing files are copied to the peer, and the replication stream then restarts under `epoch`.
        Raises VERIFY_INCONCLUSIVE if all this takes longer than `freeze_s`, by default the mirror's.
        """
        resync, primary, freeze_s = self._resync, self._primary, freeze_s or self._resync.config.freeze_s
        try:
            async with asyncio.timeout(freeze_s), changes_frozen(primary):
                await primary.await_acks(freeze_s)
                resync.running = RunningWork("repair" if repair else "verify", freezes_changes=True)
                if not repair:
                    return await resync.run_pass(PassMode.VERIFY, Reads.CONTENTS, only=names)
                self._repair_is_open = True
                self._post(on.ReplicasDisputed(False))  # A person chose this replica: a resync may finish the repair.
                await primary.set_repairing(begins=True)
                again, findings = await resync.run_pass(PassMode.COPY, Reads.CONTENTS, only=names)
                if findings:
                    await resync.attach_stream(primary, epoch, anew=True)
                await primary.set_repairing(begins=False)
                self._repair_is_open = False
                return again, findings
        except TimeoutError as error:
            raise VERIFY_INCONCLUSIVE.error(freeze_s=freeze_s, write_less=WRITE_LESS) from error
        finally:
            resync.running = None

    def _outcome(self, counters: dict[str, int], findings: list[Difference]) -> dict[str, Any]:
        """Return the JSON-ready report of a comparison: its counters, the first differing names, and totals."""
        shown = self._resync.config.shown_path
        names = [
            {"kind": finding.kind.name.lower(), "path": os.fsdecode(shown(finding.path))}
            for finding in findings[:_NAMES_SHOWN]
        ]
        return {
            "counters": counters,
            "findings": names,
            "differences": sum(finding.kind not in NOT_COMPARED for finding in findings),
            "disk_errors": len(disk_errors(findings)),
            "equal": not findings and not counters["errors"],
        }
