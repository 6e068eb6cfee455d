# SPDX-License-Identifier: Apache-2.0
"""farmd's part in planned operations: the lock, the line, the copies of the records, and the process of the steps.

`farmd.control.operations.book` has the rules, and `farmd.control.operations.runner` is the other end.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import AbstractAsyncContextManager, suppress
from dataclasses import dataclass, fields, replace
from pathlib import Path
from typing import Any
from urllib.parse import unquote

from starlette.requests import Request

from farmd.base.errors import BadRequest, FarmError, PeerError, Refused, TimedOut, writing
from farmd.base.files.state_file import StateFile
from farmd.base.findings.catalogue import runner
from farmd.base.findings.catalogue.api import ROLE_TOO_LOW
from farmd.base.findings.catalogue.patching import PATCH_RUNS
from farmd.base.findings.catalogue.revisions import CHANGE_UNDER_WAY
from farmd.base.findings.consent import require_consent
from farmd.base.findings.finding import Finding
from farmd.base.net.codec import from_json, to_json
from farmd.base.terminal import printable
from farmd.base.waiting import in_loose_thread
from farmd.config.app.value_types import is_app_name
from farmd.config.farm.values import FarmConfig
from farmd.control.operations import book
from farmd.control.operations.clients import Clients
from farmd.control.operations.kinds import load_kind
from farmd.control.operations.progress import UNREACHED, Progress
from farmd.control.operations.record import OperationLog, append_step, cancel_file, is_operation_running, steps_file
from farmd.control.operations.runner import end_by_error, end_by_request
from farmd.daemon.planned_work.former_records import former_deployments
from farmd.daemon.runtime.change_route import ChangeRoute, Prepared
from farmd.daemon.runtime.controller import Controller, ControllerStatus, EmitEvent, StepResult
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.daemon.runtime.routes import ApiRoute, Query
from farmd.host.launch import LastingProcess, Launcher
from farmd.model.cluster.nodes import NodeId
from farmd.model.operations import IN_LINE, STEP_S, OperationPhase, OperationProgress, OperationRecord
from farmd.model.plans import ChangePlan, Consent
from farmd.model.runtime.callers import AccessRole, Caller

_LATEST_LOGS = {"upgrade": "upgrade/progress", "remove": "removal.txt", "restart": "restart.txt"}
"""Links in the state folder to a kind's latest log. The console reads them."""
_RUNNING_S, _STOPPED_S = 2.0, 30.0
"""Seconds between two comparisons of the copies, while an operation is pending or has stopped."""
_ANSWER_S, _STEER_S, _EXIT_S = 3.0, 25.0, 10.0
_RETURN_S = 20.0
"""A leader that is heard has so long to restart its farmd, before an abort takes its operation over."""
_SPREAD_AT_ONCE = ("state", "phase", "awaits_reboot", "is_aside")
_WAIT_S, _POLL_S = 1.0, 0.1


@dataclass(frozen=True, slots=True)
class RecordBody:
    """A copy of an operation's record. With `takes_lock`, its run is about to begin."""

    MOST_BYTES = 1 << 20
    record: dict[str, Any]
    takes_lock: bool = False


class Operations(Controller):
    """Begins, watches and steers the cluster's planned operations."""

    name = "operations"

    def __init__(
        self,
        config: FarmConfig,
        launcher: Launcher,
        nodes: ClusterNodes,
        heard: Callable[[], Awaitable[Collection[NodeId]]],
        between_changes: Callable[[], AbstractAsyncContextManager[None]],
        emit: EmitEvent,
    ) -> None:
        """Read this node's records. `heard` returns the nodes whose heartbeats arrive.

        `between_changes` excludes changes of settings for a block, and raises Refused if one is being made.
        """
        super().__init__(emit)
        kind = "OperationProgress"
        control = AccessRole.CONTROL
        self.routes = (
            ChangeRoute("/v1/operations", kind, self._begin, least=control),
            ApiRoute("/v1/operations/{operation}", kind, self._show, "GET", control),
            ApiRoute("/v1/operations/{operation}", kind, self._take_copy, "PUT", is_command=False),
            ApiRoute("/v1/operations/{operation}/save", kind, self._save, "POST", is_command=False),
            ApiRoute("/v1/operations/{operation}/{verb}", kind, self._steer, "POST", control),
        )
        self._config = config
        self._me = config.me.name
        self._launcher = launcher
        self._nodes = nodes
        self._heard = heard
        self._between_changes = between_changes
        self._folder = config.state_dir / "operations"
        self._file = StateFile.of_type(list[OperationRecord], self._folder / "records.json", [])
        self._line_file = StateFile.of_type(list[OperationRecord], self._folder / "line.json", [])
        """One waiting record in `_file` would keep release 7227c079 from reading any, after an upgrade is undone."""
        self._stored, self._stored_line = self._file.read(), self._line_file.read()
        self.book = book.OperationBook(self._stored or former_deployments(config.state_dir, self._me))
        for record in self._stored_line:
            self.book.merge(record)
        self._unconfirmed = {record.ident for record in self._stored_line}
        """The waiting operations from before farmd's start, until most nodes have compared their copies."""
        self._lost: set[str] = set()
        """The operations that did not hold the lock or their place when their leader was last asked."""
        self._starting = asyncio.Lock()
        self._next_try_s = 0.0
        """After a node has refused its lock, no waiting operation asks for it again before this time."""

    async def step(self) -> StepResult:
        """Compare the open operations with the other nodes' copies, and start one whose turn it is.

        One whose process has vanished is started again.
        """
        for record in self.book.open:
            if record.leader != self._me:
                record = await self._refresh(record)
                if record.is_waiting and record.ident in self._lost and time.time() > record.deadline_s:
                    await self._spread(await self._keep(book.given_up(record, time.time())))
                elif record.is_running and record.ident in self._lost and record.state.get("maintenance"):
                    await self._take_over(record)
                continue
            has_majority = 2 * await self._spread(record) > len(self._nodes.others) - 1
            if record.is_waiting:
                await self._move_up(record.ident, has_majority=has_majority)
                continue
            async with self._starting:
                record = self._find(record.ident)
                if record.is_running and record.leader == self._me and not await self._is_running(record):
                    await self._after_cut_off(record.ident, has_majority=has_majority)
        if not (records := self.book.open):
            return StepResult()
        again_s = _RUNNING_S if any(record.is_pending for record in records) else _STOPPED_S
        return StepResult(self._findings(), again_s=again_s)

    async def show(self) -> ControllerStatus:
        """Report each operation that is open. Orders and states stay out: they are for administrators."""
        names = ("ident", "kind", "what", "by", "leader", "phase", "step", "node")
        data: list[dict[str, object]] = []
        for record in self.book.open:
            data.append({name: str(getattr(record, name)) for name in names})
            if self._has_lock(record) and record.state.get("new_modules"):
                data[-1]["new_modules"] = record.state["new_modules"]
        return ControllerStatus(data, self._findings())

    def _findings(self) -> list[Finding]:
        findings = []
        for record in self.book.open:
            findings += book.findings_about(record, time.time(), has_lock=self._has_lock(record))
        return findings

    # -- for other controllers --------------------------------------------------------------------------------------

    async def prepare(
        self,
        kind_name: str,
        order: object,
        caller: Caller,
        consent: Consent,
        answer: Callable[[OperationRecord], Mapping[str, Any]],
    ) -> Prepared:
        """Check and plan an operation of the kind `kind_name` with the dataclass `order`, for a `ChangeRoute`.

        The run begins it on this node or puts it in the line, and returns the `answer` for its record.
        The route checks the role.
        """
        if not caller.role.may(AccessRole.ADMIN):
            consent = replace(consent, accept=())  # The operation's steps have an administrator's rights.

        async def run() -> Mapping[str, Any]:
            return answer(await self._enter(kind_name, order, caller.account, consent))

        return Prepared(await self._plan(kind_name, order), run)

    async def _plan(self, kind_name: str, order: object) -> ChangePlan:
        """Run the kind's check and plan. They call this farmd, whose answers may need all of asyncio's threads."""

        def check_and_plan() -> ChangePlan:
            kind = load_kind(kind_name)
            kind.check(order)
            return kind.plan(Clients(self._config.api_socket), order)

        return await in_loose_thread(check_and_plan)

    async def begin(self, kind_name: str, order: object, by: str) -> OperationRecord:
        """Do what `prepare` and its run do, for the account `by`, whose request has no room for consent.

        Raises FarmError if the order is bad, or its plan needs consent. The caller checks the role.
        """
        require_consent(await self._plan(kind_name, order), Consent())
        return await self._enter(kind_name, order, by, Consent())

    async def _enter(self, kind_name: str, order: object, by: str, consent: Consent) -> OperationRecord:
        kind = load_kind(kind_name)
        names = {"kind": kind_name, "what": kind.what(order), "command": kind.command, "by": by, "leader": self._me}
        async with self._starting:
            record = self.book.new_record(
                time.time(), self._config.me.id, order=to_json(order), consent=consent, **names
            )
            return await self._start(record)

    async def steer(
        self, name: str, verb: str, caller: Caller, changes: Mapping[str, Any] | None = None
    ) -> OperationRecord:
        """`resume`, `cancel` or `abort` the operation that is called `name`, and return its record.

        Its leader does that. If the leader is away, this node takes over, but it resumes nothing that holds the lock.
        A resumed operation gets `changes` in place of its order's limits of time, or its `force`.
        """
        record = await self._refresh(self.book.to_steer(name, verb) or self._find(name))
        until_s = time.monotonic() + _RETURN_S
        while record.is_open and record.leader != self._me and (leader := self._config.member(record.leader)):
            with suppress(PeerError, TimedOut):
                path, body = f"/v1/operations/{record.ident}/{verb}", {"changes": dict(changes or {})}
                answer = await self._nodes.call(record.leader, "POST", path, body, within_s=_STEER_S, caller=caller)
                return await self._keep(from_json(OperationRecord, answer.data["record"]))
            # The process outlives a restart of its farmd, and only that farmd can interrupt it.
            may_still_run = record.is_running and leader.id in await self._heard()
            if verb == "resume" or not may_still_run or time.monotonic() > until_s:
                break
            await asyncio.sleep(_WAIT_S)
            record = await self._refresh(record)
        async with self._starting:
            record = self._find(record.ident)
            if record not in self.book.open or (verb == "resume" and self._has_lock(record)):
                return record
            if record.is_waiting:
                return record if verb == "resume" else await self._take_out_of_line(record, verb)
            if record.is_running and record.leader == self._me:
                return await self._interrupt(record, verb)
            if verb == "cancel":
                if record.is_running:
                    raise book.error_about(record, runner.OPERATION_DIED)
                return record
            if fixed := [name for name in changes or () if name != "force" and not name.endswith("_seconds")]:
                raise runner.BAD_OPERATION.error(cause=f"another {printable(fixed[0])} would need another plan")
            order = to_json(_read_order(record.kind, record.order | dict(changes or {})))
            is_undone = not load_kind(record.kind).goes_on
            request = "abort" if verb == "abort" else ""
            following = book.next_run(record, self._me, time.time(), order=order, request=request)
            return await self._start(replace(following, cut_offs=int(is_undone)))

    async def progress(self, name: str, run: int = 0, after: int = 0) -> OperationProgress:
        """Return the record of the operation with the ident or kind `name`, and on its leader the logged steps.

        If `run` is the record's, the first `after` steps are left out. The leader waits up to a second for a step.
        """
        until_s = time.monotonic() + _WAIT_S
        while (record := self._find(name)).leader == self._me:
            log = await asyncio.to_thread(OperationLog.read, self.log_of(record))
            steps = log.steps[after if run == record.run else 0 :]
            if steps or run != record.run or time.monotonic() > until_s:
                return OperationProgress(record=to_json(record), holds_lock=self._has_lock(record), steps=steps)
            await asyncio.sleep(_POLL_S)
        return self._answer(record)

    async def refuse_change(self, operation: str) -> None:
        """Raise Refused if a running operation other than the one called `operation` forbids a change of settings.

        One whose leader is away forbids nothing, not even during a planned reboot: the change may be its removal.
        """
        for holder in await self._holders():
            if holder.is_running and holder.ident != operation and not (holder.awaits_reboot or holder.is_aside):
                raise book.error_about(holder, runner.OPERATION_RUNS)

    # -- the lock and the copies ------------------------------------------------------------------------------------

    def _find(self, name: str) -> OperationRecord:
        """Return the latest record that is called `name`: by its ident, `KIND` or `KIND:SUBJECT`. Raises NotFound."""
        if (record := self.book.find(name)) is None:
            kind, _, subject = name.partition(":")
            about = f"{kind} of {printable(unquote(subject))}" if subject else kind
            raise runner.for_kind(name, runner.NO_OPERATION).error(name=about, me=self._me)
        return record

    def _has_lock(self, record: OperationRecord) -> bool:
        """Return whether the operation `record` held the lock when its leader was last asked."""
        return record.is_running and self._has_place(record)

    def _has_place(self, record: OperationRecord) -> bool:
        """Return whether the operation `record` held the lock or a place in the line when its leader was last asked."""
        return record.is_pending and (record.leader == self._me or record.ident not in self._lost)

    async def _holders(self) -> list[OperationRecord]:
        """Ask the leaders of the pending operations, and return the records of those that hold the lock or a place."""
        records = [await self._refresh(record) for record in self.book.open if record.is_pending]
        return [record for record in records if self._has_place(record)]

    async def _refresh(self, record: OperationRecord) -> OperationRecord:
        """Compare `record` with its leader's copy, or else with all others. Note if it is lost; return the newest."""
        if not record.is_open or record.leader == self._me:
            return record
        leader = self._config.member(record.leader)
        is_present = record.leader in await self._present_nodes()
        answers = is_present and await self._exchange(record.leader, record)
        if not answers:
            await self._spread(record, but=record.leader)
        is_heard = leader is not None and leader.id in await self._heard()
        newest = self.book.find(record.ident) or record
        is_taken_over = newest.leader != record.leader
        if is_taken_over or book.holds_lock(newest, time.time(), answers=answers, is_heard=is_heard):
            self._lost.discard(record.ident)
        else:
            self._lost.add(record.ident)
        return newest

    async def _present_nodes(self) -> list[str]:
        """Return the other nodes whose heartbeats arrive; all of them if none do, as when this node has left."""
        heard = set(await self._heard()) - {self._config.me.id}
        others = [member for member in self._config.members if member != self._config.me]
        return [member.name for member in others if member.id in heard or not heard]

    async def _spread(self, record: OperationRecord, but: str = "") -> int:
        """Compare `record` with the copy of each present node except `but`, and return how many have answered."""
        nodes = [node for node in await self._present_nodes() if node != but]
        return sum(await asyncio.gather(*(self._exchange(node, record) for node in nodes)))

    async def _exchange(self, node: str, record: OperationRecord, *, takes_lock: bool = False) -> bool:
        """Send `record` to `node`, keep that node's copy if it is newer, and return whether the node has answered.

        A node without that route counts as silent. With `takes_lock`, raises Refused if the node refuses its lock.
        """
        body = to_json(RecordBody(to_json(record), takes_lock))
        within_s = _STEER_S if takes_lock else _ANSWER_S
        try:
            answer = await self._nodes.call(node, "PUT", f"/v1/operations/{record.ident}", body, within_s=within_s)
        except FarmError as error:
            if takes_lock and isinstance(error, Refused):
                raise
            return record.is_waiting and isinstance(error, BadRequest)  # From release 7227c079.
        await self._keep(from_json(OperationRecord, answer.data["record"]))
        return True

    async def _lock_here(self, record: OperationRecord) -> None:
        """Give this node's lock to the run of `record`. Raises Refused if an operation or a change has it."""
        await self._holders()
        async with self._between_changes():
            self.book.lock(record, filter(self._has_place, self.book.records), time.time())
        self._lost.discard(record.ident)
        await self._store()

    async def _keep(self, record: OperationRecord) -> OperationRecord:
        """Keep another node's copy `record` if it is newer, and return the copy that counts.

        If it ends a run of this node, as after a broken link, that run's process is interrupted.
        """
        known, newest = self.book.find(record.ident), self.book.merge(record)
        if known is not None and known.is_running and known.leader == self._me and newest.run > known.run:
            with suppress(OSError):
                await asyncio.to_thread(cancel_file(self.log_of(known)).touch)
        await self._store()
        return newest

    async def _store(self) -> None:
        """Write the book to the disk if it has changed, and take a step soon. A full disk ends no operation."""
        records = [record for record in self.book.records if not record.is_waiting]
        line = [record for record in self.book.records if record.is_waiting]
        has_line_changed = line != self._stored_line
        if records != self._stored or has_line_changed:
            self._stored, self._stored_line = records, line
            with suppress(OSError):
                await asyncio.to_thread(self._folder.mkdir, 0o700, exist_ok=True)
                await self._file.write(self._stored)
                if has_line_changed:
                    await self._line_file.write(self._stored_line)
            self.wake()

    # -- the line ---------------------------------------------------------------------------------------------------

    async def _line_up(self, record: OperationRecord, behind: str) -> OperationRecord:
        """Let this node's operation `record` wait `behind` another, and say so in its log if that is news."""
        waiting = await self._keep(book.in_line(record, behind, time.time()))
        if waiting.is_waiting and behind != record.behind:
            step = Progress(IN_LINE, book.line_text(waiting), values={"behind": behind}, kind="remark")
            await self._log(waiting, step)
        await self._spread(waiting)
        return waiting

    async def _move_up(self, ident: str, *, has_majority: bool) -> None:
        """Keep the place of this node's waiting operation `ident`, or plan it again and start it if it is its turn.

        Unless this node `has_majority`, it trusts neither its disk nor another leader's silence: it may be cut off.
        """
        async with self._starting:
            if not (record := self._find(ident)).is_waiting:
                return
            if time.time() > record.deadline_s:
                await self._leave_line(record, *end_by_error(book.error_about(record, runner.OPERATION_LOST_PLACE)))
                return
            ahead = book.ahead_of(record, self.book.records)
            if holders := [other for other in ahead if self._has_place(other)]:
                if holders[-1].what != record.behind or time.time() > record.deadline_s - STEP_S / 2:
                    await self._line_up(record, holders[-1].what)
                return
        if has_majority:
            self._unconfirmed.discard(ident)
        is_certain = has_majority or not (ahead or ident in self._unconfirmed)
        if is_certain and time.monotonic() >= self._next_try_s:
            await self._take_turn(record)

    async def _take_turn(self, record: OperationRecord) -> None:
        """Start the waiting operation `record` if its consent covers today's plan, and else end it."""
        try:
            require_consent(await self._plan(record.kind, _read_order(record.kind, record.order)), record.consent)
            async with self._starting:
                if self._find(record.ident) == record and not await self._launcher.is_shutting_down():
                    await self._start(self.book.first_run(record, time.time()))
        except UNREACHED:
            return  # The last operation may have restarted a farmd. The deadline ends the tries.
        except FarmError as error:
            async with self._starting:
                if self._find(record.ident) == record:
                    await self._leave_line(record, *end_by_error(error))

    async def _take_out_of_line(self, record: OperationRecord, verb: str) -> OperationRecord:
        """End the waiting operation `record`, which a person wants to `cancel` or `abort`."""
        run = record.run + (record.leader != self._me)  # As in `book.given_up`.
        return await self._leave_line(replace(record, request=verb, run=run), *end_by_request(verb))

    async def _leave_line(self, record: OperationRecord, last: Progress, failure: str) -> OperationRecord:
        """End the waiting operation `record` with `failure`, and log the step `last` for its followers."""
        record = await self._keep(book.ended(record, failure, time.time()))
        await self._log(record, last)
        await self._spread(record)
        return record

    async def _log(self, record: OperationRecord, progress: Progress) -> None:
        with suppress(OSError):
            await asyncio.to_thread(append_step, self.log_of(record), progress)

    # -- the process ------------------------------------------------------------------------------------------------

    async def _start(self, record: OperationRecord) -> OperationRecord:
        """Take the lock of all present nodes for the run of `record`, and start its process. Raises FarmError.

        A first run that is not next waits in line instead, and its waiting record is returned.
        """
        if ahead := book.ahead_of(record, await self._holders()):
            if record.run > 1:
                raise book.error_about(ahead[0], runner.OPERATION_RUNS)
            return await self._line_up(record, ahead[-1].what)
        try:
            await self._lock_all(record)
            await self._launch(record)
        except FarmError as error:
            if record.run == 1 and (behind := _work_under_way(error)):
                self._next_try_s = time.monotonic() + _RUNNING_S / 2
                return await self._line_up(record, behind)
            if (known := self.book.find(record.ident)) is not None and known.rank == record.rank:
                await self._spread(await self._keep(book.ended(record, error.cause, time.time())))
            raise
        return record

    async def _lock_all(self, record: OperationRecord) -> None:
        """Take the lock of all present nodes by the order of their names, so that of two operations one gets all."""
        for node in sorted([self._me, *await self._present_nodes()]):
            await (self._lock_here(record) if node == self._me else self._exchange(node, record, takes_lock=True))

    async def _rejoin(self, record: OperationRecord) -> bool:
        """Try to take the locks again for `record`, which stands aside. Return whether it has them."""
        async with self._starting:
            if book.ahead_of(record, await self._holders()):
                return False
            try:
                await self._lock_all(replace(record, is_aside=False, saves=record.saves + 1))
            except FarmError as error:
                if not _work_under_way(error):
                    raise
                return False
        return True

    async def _launch(self, record: OperationRecord) -> None:
        """Start the process for the run of `record`, once the last one has exited. Raises FarmError."""
        process, until_s = _process_of(record), time.monotonic() + _EXIT_S
        while await self._launcher.runs(process) and time.monotonic() < until_s:  # noqa: ASYNC110 - another process
            await asyncio.sleep(_POLL_S)
        log = await asyncio.to_thread(self._create_log, record)
        words = ["--socket", str(self._config.api_socket), "--log", str(log), record.ident, str(record.run)]
        await self._launcher.detach(process.unit, process.module, words, log)

    async def _take_over(self, record: OperationRecord) -> None:
        """Undo the operation `record`, whose lost leader has left an application in maintenance: visitors wait.

        Of a majority that agrees on the record, the first node by name does that.
        """
        present = await self._present_nodes()
        has_majority = 2 * await self._spread(record, but=record.leader) > len(self._nodes.others) - 1
        async with self._starting:
            if has_majority and self._me < min(present, default="~") and self._find(record.ident) == record:
                with suppress(Refused):  # The next step tries again.
                    await self._start(book.next_run(record, self._me, time.time(), cut_offs=1))

    async def _after_cut_off(self, ident: str, *, has_majority: bool) -> None:
        """Go on with, undo or end this node's operation `ident`, whose process has vanished.

        Nothing starts before the step's deadline unless this node `has_majority`: another may have taken over.
        """
        end = (await asyncio.to_thread(OperationLog.read, self.log_of(self._find(ident)))).end
        if not (record := self._find(ident)).is_running:  # It has just ended.
            return
        following = book.after_cut_off(record, time.time(), goes_on=load_kind(record.kind).goes_on)
        if end is not None:
            following = book.ended(record, "" if end["outcome"] == "done" else "see its log", time.time())
        if not following.is_running:
            await self._spread(await self._keep(following))
        elif (has_majority or time.time() > record.deadline_s) and not await self._launcher.is_shutting_down():
            await self._start(following)

    async def _interrupt(self, record: OperationRecord, verb: str) -> OperationRecord:
        """Ask this node's process of `record` to `cancel` or `abort`, and return the new record.

        A second abort kills the process, and the next one undoes the operation.
        """
        if verb == record.request == "abort":
            await self._launcher.end(_process_of(record))
        record = self.book.request(record, verb)
        await self._store()
        if verb == "abort" or not load_kind(record.kind).is_gentle:
            with writing(self._folder, "Make room there"):
                await asyncio.to_thread(cancel_file(self.log_of(record)).touch)
        return record

    async def _is_running(self, record: OperationRecord) -> bool:
        return await asyncio.to_thread(is_operation_running, self.log_of(record)) or await self._launcher.runs(
            _process_of(record)
        )

    def log_of(self, record: OperationRecord) -> Path:
        """Return the output file of the run of `record`. Run 0 is a deployment by an earlier release."""
        former = self._config.state_dir / "deployments" / f"{record.ident}.txt"
        return self._folder / f"{record.ident}-{record.run}.txt" if record.run else former

    def _create_log(self, record: OperationRecord) -> Path:
        """Create and return the output file of the run of `record`, and delete those of forgotten operations."""
        log = self.log_of(record)
        with writing(self._folder, "Make room there"):
            for file in self._folder.glob("[0-9]*-*.*"):
                if self.book.find(file.name.partition("-")[0]) is None:
                    file.unlink()
            log.touch()
            if record.kind in _LATEST_LOGS:
                link = self._config.state_dir / _LATEST_LOGS[record.kind]
                link.parent.mkdir(0o700, exist_ok=True)
                for name, target in ((link, log), (steps_file(link), steps_file(log))):
                    name.unlink(missing_ok=True)
                    name.symlink_to(target)
        return log

    # -- the API ----------------------------------------------------------------------------------------------------

    def _answer(self, record: OperationRecord) -> OperationProgress:
        """Return the API's answer that has `record`, and no steps."""
        return OperationProgress(record=to_json(record), holds_lock=self._has_lock(record), steps=[])

    async def _begin(self, request: Request, consent: Consent, *, kind: str, order: dict[str, Any]) -> Prepared:
        """Begin an operation on this node. It goes on without the caller."""
        _require_role(request, kind)
        return await self.prepare(kind, _read_order(kind, order), request.state.caller, consent, self._answer)

    async def _show(self, request: Request, operation: str) -> OperationProgress:
        """Return the record of an operation, or the latest of `KIND[:SUBJECT]`. Its leader adds `run`'s steps."""
        query = Query(request, {"run", "after"})
        _require_role(request, self._find(operation).kind)
        return await self.progress(operation, query.number("run", int, 0), query.number("after", int, 0, low=0))

    async def _steer(
        self, request: Request, operation: str, verb: str, *, changes: dict[str, Any] | None = None
    ) -> OperationProgress:
        """Resume, cancel or abort the operation with an ident, or the only open one of `KIND` or `KIND:SUBJECT`."""
        if verb not in ("resume", "cancel", "abort"):
            raise runner.BAD_OPERATION.error(cause=f"{verb!r} is none of resume, cancel and abort")
        record = self.book.to_steer(operation, verb) or self._find(operation)
        _require_role(request, record.kind)
        return self._answer(await self.steer(record.ident, verb, request.state.caller, changes))

    async def _take_copy(self, body: RecordBody) -> OperationProgress:
        """Keep another node's copy of a record if it is newer, or give its run this node's lock."""
        record = _read_record(body.record)
        if body.takes_lock:
            await self._lock_here(record)
        record = await self._keep(book.given_up(record, time.time()) if self.book.is_overtaken(record) else record)
        if record.is_waiting and "consent" not in body.record:  # Release 7227c079 must learn that it does not run.
            record = replace(record, phase=OperationPhase.FAILED, failure="it waits in line")
        return self._answer(record)

    async def _save(self, body: RecordBody) -> OperationProgress:
        """Keep the record from an operation's process. The other nodes have a new state or an end before the answer."""
        given = _read_record(body.record)
        before = self._find(given.ident)
        if before.is_aside and given.is_running and not given.is_aside and before.run == given.run:
            given = replace(given, is_aside=not await self._rejoin(before))
        record = self.book.save(given)
        await self._store()
        if any(getattr(record, name) != getattr(before, name) for name in _SPREAD_AT_ONCE):
            await self._spread(record)
        return self._answer(record)


def _process_of(record: OperationRecord) -> LastingProcess:
    """Return the process of `record`. An application has a unit of its own, because others run during its build."""
    is_own = record.kind == "application" and is_app_name(record.subject)
    return LastingProcess(
        f"farm-operation-{record.subject}" if is_own else "farm-operation", "farmd.control.operations", ()
    )


def _work_under_way(error: FarmError) -> str:
    """Return the name of the work for whose sake a node has refused its lock with `error`; "" for another error."""
    if CHANGE_UNDER_WAY.matches(error):
        return "change of settings"
    return str(error.values["what"]) if runner.OPERATION_RUNS.matches(error) or PATCH_RUNS.matches(error) else ""


def _require_role(request: Request, kind: str) -> None:
    """Raise NotPermitted unless the caller of `request` has the role that operations of `kind` need."""
    caller, role = request.state.caller, load_kind(kind).role
    if not caller.role.may(role):
        raise ROLE_TOO_LOW.error(
            method=request.method, path=request.url.path, caller=caller.name, remedy=f"It needs the role {role}"
        )


def _read_order(kind: str, data: Mapping[str, Any]) -> object:
    """Convert the JSON `data` to the order of an operation of `kind`. Raises BadRequest."""
    shape = load_kind(kind).order
    try:
        if unknown := data.keys() - {field.name for field in fields(shape)}:
            raise ValueError(f"it has no field {min(unknown)}")
        json.dumps(data, allow_nan=False)  # No answer could hold such a record.
        return from_json(shape, data, is_strict=True)
    except (LookupError, TypeError, ValueError) as error:
        raise runner.BAD_OPERATION.error(cause=f"its order is malformed: {error}") from error


def _read_record(data: Mapping[str, Any]) -> OperationRecord:
    """Convert the JSON `data` to a record. Raises BadRequest, also if its ident could not be part of a file's name."""
    try:
        if not (record := from_json(OperationRecord, data, is_strict=True)).ident.isdecimal():
            raise ValueError("its ident is no number")
    except (LookupError, TypeError, ValueError) as error:
        raise runner.BAD_OPERATION.error(cause=f"its record is malformed: {error}") from error
    return record
