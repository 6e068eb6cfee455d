# SPDX-License-Identifier: Apache-2.0
"""One node's copies of the records, and the rules for the lock, the line, saving and starting again. Pure."""

from __future__ import annotations

import shlex
from collections.abc import Iterable
from dataclasses import replace
from typing import Any

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue import runner
from farmd.base.findings.finding import Finding, FindingKind
from farmd.model.cluster.nodes import MAX_NODES
from farmd.model.operations import IN_LINE, STEP_S, OperationPhase, OperationRecord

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
        """The operations that wait or run, and those that have stopped, unless a running one repeats them."""
        running = [record for record in self._records.values() if record.is_running]
        return [
            record
            for record in self.records
            if record.is_pending or (record.is_open and not any(map(record.repeats, running)))
        ]

    def find(self, name: str) -> OperationRecord | None:
        """Return the latest record that `is_called` by `name`; None if there is none."""
        named = (record for record in reversed(self.records) if record.is_called(name))
        return self._records.get(name) or next(named, None)

    def to_steer(self, name: str, verb: str) -> OperationRecord | None:
        """Return the open operation that `is_called` by `name`, or else the latest. Raises Refused if several are.

        Of those that have the same command, the `verb` `resume` means the first, and any other the last in line.
        """
        named = [record for record in self.open if record.is_called(name)]
        named.sort(key=lambda record: record.is_waiting, reverse=verb == "resume")
        named = list({record.command: record for record in named}.values())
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
            if record.is_pending or record.step == IN_LINE:
                continue
            if is_replaced and record.is_open:
                self._records[record.ident] = ended(
                    replace(record, state={}), "a later one has replaced it", record.deadline_s
                )
            is_replaced |= record.phase is not OperationPhase.FAILED or record.request == "abort"

    def new_record(self, now_s: float, leader_id: int = 0, **fields: Any) -> OperationRecord:
        """Return the record of an operation with these `fields` that begins at `now_s`. The book does not change."""
        begun_ms = max([int(now_s * 1000), *(int(ident) + 1 for ident in self._records)])
        begun_ms += (leader_id - begun_ms) % MAX_NODES  # No other node makes the same ident.
        record = OperationRecord(f"{begun_ms:015}", **fields)
        command = f"{record.command} {shlex.quote(record.subject)}" if record.subject else record.command
        return self.first_run(replace(record, command=command), now_s)

    def first_run(self, record: OperationRecord, now_s: float) -> OperationRecord:
        """Return the record with which the new or waiting operation `record` begins. The book does not change."""
        repeated = (earlier for earlier in reversed(self.open) if record.repeats(earlier) and not earlier.is_waiting)
        inherited = next((earlier.state for earlier in repeated), {})
        begun = replace(record, phase=OperationPhase.RUNNING, step="start", inherited=inherited)
        return replace(begun, saves=record.saves + record.is_waiting, deadline_s=now_s + STEP_S)

    def lock(self, record: OperationRecord, holders: Iterable[OperationRecord], now_s: float) -> None:
        """Give this node's lock to the run of `record`, and end each operation before it whose leader is lost.

        `holders` are the records for which `holds_lock` is true. Raises Refused if one of them is `ahead_of` it, or
        another node has begun that run of the same operation.
        """
        for holder in ahead_of(record, holders):
            raise error_about(holder, runner.OPERATION_RUNS)
        known = self._records.get(record.ident, record)
        if known.run > record.run or (known.run == record.run and known.leader != record.leader):
            raise error_about(known, runner.OPERATION_TAKEN_OVER)
        for lost in ahead_of(record, self.records):
            self.merge(given_up(lost, now_s))
        self.merge(record)

    def is_overtaken(self, record: OperationRecord) -> bool:
        """Return whether `record` waits in a line of which this node never heard, while a later operation has begun.

        One that was asked for before `record` lined up is no later one: of two at once, either may get the lock.
        """
        if not record.is_waiting or record.ident in self._records:
            return False
        lined_up_ms = max(int(record.ident), (record.deadline_s - STEP_S) * 1000)
        return any(other.step != IN_LINE and int(other.ident) > lined_up_ms for other in self._records.values())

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


def ahead_of(record: OperationRecord, others: Iterable[OperationRecord]) -> list[OperationRecord]:
    """Return those of `others` that come before `record`: what runs, and then what was asked for earlier and waits.

    An operation that has run before does not line up again. One that stands aside counts only for its own subject.
    """
    others = [other for other in others if other.ident != record.ident]
    others = [other for other in others if not other.is_aside or other.subject == record.subject]
    earlier = [other for other in others if other.is_waiting and other.ident < record.ident and record.run == 1]
    return [other for other in others if other.is_running] + earlier


def in_line(record: OperationRecord, behind: str, now_s: float) -> OperationRecord:
    """Return the record with which an operation waits `behind` another, and keeps its place for a step's time."""
    waiting = replace(record, phase=OperationPhase.WAITING, step=IN_LINE, behind=behind, inherited={})
    return replace(waiting, saves=record.saves + 1, deadline_s=now_s + STEP_S)


def line_text(record: OperationRecord) -> str:
    """Return the sentence that tells whoever has asked for the operation `record` that it waits."""
    return f"the {record.what} waits in line behind the {record.behind}"


def given_up(record: OperationRecord, now_s: float) -> OperationRecord:
    """Return the end of an operation whose leader is lost. It outranks whatever that saves behind a broken link."""
    return ended(replace(record, run=record.run + 1), f"{record.leader} was lost", now_s)


def holds_lock(record: OperationRecord, now_s: float, *, answers: bool, is_heard: bool) -> bool:
    """Return whether the operation in `record` keeps other operations away, or keeps its place in the line.

    It does while the farmd of its leader `answers`. Until its step's deadline it also does while the leader `is_heard`
    by heartbeats, or was told to reboot.
    """
    may_return = (is_heard or record.awaits_reboot) and now_s <= record.deadline_s
    return record.is_pending and (answers or may_return)


def next_run(record: OperationRecord, leader: str, now_s: float, **changes: Any) -> OperationRecord:
    """Return the record with which a new process on `leader` goes on with an operation, with further `changes`."""
    fresh = replace(record, phase=OperationPhase.RUNNING, step="start", failure="", awaits_reboot=False, is_aside=False)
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
    if record.is_waiting:
        return [runner.OPERATION_WAITS(**_values(record), behind=record.behind)]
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
    names = {"what": record.what, "by": record.by, "command": record.command, "node": record.leader}
    return names | {"turn": record.node, "step": record.step}
