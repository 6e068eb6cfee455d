# SPDX-License-Identifier: Apache-2.0
"""One node's copies of the operations' records, and the rules for the lock, saving and starting again. Pure."""

from __future__ import annotations

import shlex
from collections.abc import Iterable
from dataclasses import replace
from typing import Any

from farmd.base.errors import FarmError
from farmd.findings.catalogue import runner
from farmd.findings.finding import Finding, FindingKind
from farmd.model.operations import STEP_S, OperationPhase, OperationRecord

_KEPT = 20
"""So many records are kept, besides the latest of each kind."""
_SHOWN_S = 24 * 3600
"""A stopped operation is a warning for this long. Somebody may have done the rest by hand."""
_MOST_CUT_OFFS = 3


class OperationBook:
    """The records that a node knows. Of two copies of one record, the one with the greater `rank` counts."""

    def __init__(self, records: Iterable[OperationRecord] = ()) -> None:
        self._records = {record.ident: record for record in records}

    @property
    def records(self) -> list[OperationRecord]:
        """All records, oldest first."""
        return [self._records[ident] for ident in sorted(self._records)]

    @property
    def open(self) -> list[OperationRecord]:
        """The operations that run, and those that have stopped, unless a running one repeats them."""
        running = [record for record in self._records.values() if record.is_running]
        return [
            record
            for record in self.records
            if record.is_running or (record.is_open and not any(map(record.repeats, running)))
        ]

    def find(self, name: str) -> OperationRecord | None:
        """Return the latest record that `is_called` by `name`; None if there is none."""
        named = (record for record in reversed(self.records) if record.is_called(name))
        return self._records.get(name) or next(named, None)

    def to_steer(self, name: str) -> OperationRecord | None:
        """Return the open operation that `is_called` by `name`, or else the latest. Raises Refused if several are."""
        named = [record for record in self.open if record.is_called(name)]
        if len(named) > 1:
            commands = [f"`farmctl {record.command}`" for record in named]
            raise runner.OPERATION_UNCLEAR.error(whats=[record.what for record in named], commands=commands)
        return named[0] if named else self.find(name)

    def merge(self, record: OperationRecord) -> OperationRecord:
        """Keep `record` unless a newer copy is known, drop old records, and return the copy that counts."""
        known = self._records.get(record.ident)
        if known is not None and known.rank >= record.rank:
            return known
        self._records[record.ident] = record
        self._end_replaced(record)
        for old in self.records[:-_KEPT]:
            if not old.is_open and self.find(old.kind) is not old:
                del self._records[old.ident]
        return self._records.get(record.ident, record)

    def _end_replaced(self, changed: OperationRecord) -> None:
        """End each stopped operation that a later one has replaced: by stopping, succeeding, or an abort.

        Only operations that repeat `changed` count, so work on another subject takes no way back away.

        A later one that merely fails, as a refused one does, leaves the stopped one and its finding in place.
        """
        is_replaced = False
        for record in reversed([record for record in self.records if record.repeats(changed)]):
            if record.is_running:
                continue
            if is_replaced and record.is_open:
                self._records[record.ident] = ended(
                    replace(record, state={}), "a later one has replaced it", record.deadline_s
                )
            is_replaced |= record.phase is not OperationPhase.FAILED or record.request == "abort"

    def new_record(self, now_s: float, **fields: Any) -> OperationRecord:
        """Return the record of an operation with these `fields` that begins at `now_s`. The book does not change."""
        begun_ms = max([int(now_s * 1000), *(int(ident) + 1 for ident in self._records)])
        record = OperationRecord(f"{begun_ms:015}", deadline_s=now_s + STEP_S, **fields)
        inherited = next((earlier.state for earlier in reversed(self.open) if record.repeats(earlier)), {})
        command = f"{record.command} {shlex.quote(record.subject)}" if record.subject else record.command
        return replace(record, inherited=inherited, command=command)

    def lock(self, record: OperationRecord, holders: Iterable[OperationRecord], now_s: float) -> None:
        """Give this node's lock to the run of `record`, and end each running operation whose leader is lost.

        `holders` are the records for which `holds_lock` is true. Raises Refused if another operation is among them, or
        another node has begun that run of the same operation.
        """
        for holder in holders:
            if holder.ident != record.ident:
                raise error_about(holder, runner.OPERATION_RUNS)
        known = self._records.get(record.ident, record)
        if known.run > record.run or (known.run == record.run and known.leader != record.leader):
            raise error_about(known, runner.OPERATION_TAKEN_OVER)
        for lost in self.records:
            if lost.is_running and lost.ident != record.ident:
                # The next run number outranks whatever its leader saves behind a broken link.
                self.merge(ended(replace(lost, run=lost.run + 1), f"{lost.leader} was lost", now_s))
        self.merge(record)

    def save(self, record: OperationRecord) -> OperationRecord:
        """Keep the `record` that an operation's process has sent, and return it with any request of a person.

        Raises Refused if that process no longer is the one that runs the operation.
        """
        known = self._records.get(record.ident)
        if known is None or (known.run, known.leader) != (record.run, record.leader):
            raise error_about(record, runner.OPERATION_TAKEN_OVER)
        cut_offs = known.cut_offs if record.state == known.state else 0
        return self.merge(replace(record, saves=known.saves + 1, request=known.request, cut_offs=cut_offs))

    def request(self, record: OperationRecord, request: str) -> OperationRecord:
        """Note a person's `request` to `cancel` or `abort` the running operation `record`; return the new record."""
        known = self._records[record.ident]
        request = "abort" if known.request == "abort" else request
        return self.merge(replace(known, request=request, saves=known.saves + 1))


def holds_lock(record: OperationRecord, now_s: float, *, answers: bool, is_heard: bool) -> bool:
    """Return whether the operation in `record` keeps other operations away.

    It does while the farmd of its leader `answers`. Until its step's deadline it also does while the leader `is_heard`
    by heartbeats, or was told to reboot.
    """
    may_return = (is_heard or record.awaits_reboot) and now_s <= record.deadline_s
    return record.is_running and (answers or may_return)


def next_run(record: OperationRecord, leader: str, now_s: float, **changes: Any) -> OperationRecord:
    """Return the record with which a new process on `leader` goes on with an operation, with further `changes`."""
    fresh = replace(record, phase=OperationPhase.RUNNING, step="start", failure="", awaits_reboot=False)
    return replace(fresh, leader=leader, run=record.run + 1, saves=0, deadline_s=now_s + STEP_S, **changes)


def after_cut_off(record: OperationRecord, now_s: float, *, goes_on: bool) -> OperationRecord:
    """Return the next record of a running operation whose process has vanished: its next run, or else its end.

    An operation of a kind that `goes_on` does so only until its step's deadline, because later nobody may expect it.
    """
    is_late = goes_on and now_s > record.deadline_s and record.request != "abort"
    if is_late or record.cut_offs >= _MOST_CUT_OFFS:
        return ended(record, "it was cut off", now_s)
    return next_run(record, record.leader, now_s, cut_offs=record.cut_offs + 1)


def ended(record: OperationRecord, failure: str, now_s: float) -> OperationRecord:
    """Return `record` as it is after an end that its process could not save. An empty `failure` is a success."""
    phase = OperationPhase.STOPPED if record.state else OperationPhase.FAILED
    phase = phase if failure else OperationPhase.DONE
    return replace(record, phase=phase, failure=failure, saves=record.saves + 1, deadline_s=now_s, awaits_reboot=False)


def findings_about(record: OperationRecord, now_s: float, *, has_lock: bool) -> list[Finding]:
    """Return what `status` says of the open operation `record`. `has_lock` is the result of `holds_lock`."""
    if has_lock:
        kinds = [runner.OPERATION_UNDER_WAY] + [runner.OPERATION_OVERDUE] * (now_s > record.deadline_s)
        drained = [record.order["node"]] if record.kind == "remove" else record.state.get("drained", [])
        return [runner.for_kind(record.kind, kind)(**_values(record), drained=drained) for kind in kinds]
    if now_s > record.deadline_s + _SHOWN_S:
        return []
    cause = record.failure or f"{record.leader}, which ran it, is away"
    return [runner.for_kind(record.kind, runner.OPERATION_STOPPED)(**_values(record), cause=cause)]


def error_about(record: OperationRecord, general: FindingKind) -> FarmError:
    """Return the error of the kind `general` about the operation `record`."""
    return runner.for_kind(record.kind, general).error(**_values(record), cause=record.failure)


def _values(record: OperationRecord) -> dict[str, str]:
    """Return the values for the sentence of a finding about the operation `record`."""
    names = {"what": record.what, "by": record.by, "command": record.command, "node": record.leader}
    return names | {"turn": record.node, "step": record.step}
