# SPDX-License-Identifier: Apache-2.0
"""Runs the steps of one planned operation, and keeps its record. Pure: the clients and the store are passed in."""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, Generic, TypeVar

from farmd.base.envelope import error_data
from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.member_commands import HAS_LEFT
from farmd.base.findings.catalogue.rolling import ROLL_BUSY
from farmd.base.findings.catalogue.runner import OPERATION_DIED, OPERATION_TAKEN_OVER, for_kind
from farmd.base.net.codec import from_json, to_json
from farmd.base.phrases import paragraph
from farmd.control.operations import clock
from farmd.control.operations.clients import Clients
from farmd.control.operations.progress import (
    INTERRUPTED,
    Polls,
    Progress,
    Steps,
    done,
    is_restarting,
    retry,
    uninterrupted,
    wait,
)
from farmd.model.answers import FarmStatus, MemberData
from farmd.model.operations import STEP_S, OperationPhase, OperationRecord
from farmd.model.plans import ChangePlan
from farmd.model.rolling import ROLL_LEASE_S
from farmd.model.runtime.callers import AccessRole

OrderT = TypeVar("OrderT")
StateT = TypeVar("StateT")
ResultT = TypeVar("ResultT")

StoreRecord = Callable[[OperationRecord], OperationRecord]
"""Saves a record, and returns it with any `request` of a person. See `OperationBook.save`."""

_RESTART_S = 900.0
"""An operation may stop its own node's farmd, as a patch does."""
_AGAIN_S = 0.5


@dataclass(slots=True)
class NoState:
    """The state of an operation that is never left half done."""


@dataclass(frozen=True, slots=True)
class OperationKind(Generic[OrderT, StateT]):
    """A kind of planned operation. `farmd.control.operations.kinds` lists them."""

    order: type[OrderT]
    """A frozen dataclass with what the person wants. All nodes get a copy."""
    state: type[StateT]
    """A dataclass with how far the operation is. While it has its defaults, a failure leaves nothing to resume."""
    steps: Callable[[Run[OrderT, StateT]], Steps[None]]
    """Does what is left to do, according to the state."""
    what: Callable[[OrderT], str]
    command: str
    """The farmctl command that takes `--attach`, `--resume` and `--abort`. The subject follows it."""
    plan: Callable[[Clients, OrderT], ChangePlan]
    """Makes all checks that need the cluster, and only reads. It runs after `check`, in a thread of farmd.

    farmd's sandbox hides /home, /root, /tmp and other users' files, so what lies there is for the first steps to check.
    It runs again when the operation has waited in line, so its steps should not depend on what another one does.
    The clients have an administrator's rights, and whoever has the kind's `role` sees the plan.
    """
    check: Callable[[OrderT], None] = lambda _: None
    """Raises FarmError for a bad order. It runs in farmd, before the operation begins."""
    undo: Callable[[Run[OrderT, StateT]], Steps[None]] | None = None
    """Cleans up after an abort, perhaps on another node than the steps ran on."""
    goes_on: bool = True
    """After its process was cut off, as by a reboot, the steps go on. Otherwise the operation is undone."""
    is_gentle: bool = False
    """Ctrl-C takes effect only in `Run.stop_if_cancelled`. An abort always interrupts at once."""
    owns_modules: bool = False
    """Its steps add and remove modules of its own, also on the way back. That needs no yes."""
    node_fields: tuple[str, ...] = ()
    """The fields of the state that name nodes: a text, a list, or the keys of a dict."""
    role: AccessRole = AccessRole.ADMIN
    """The least role that may begin, follow and steer it."""


class Run(Generic[OrderT, StateT]):
    """What the steps of an operation work with: the cluster, the order, and the state, which they change and `save`."""

    def __init__(
        self, kind: OperationKind[OrderT, StateT], record: OperationRecord, cluster: Clients, store: StoreRecord
    ) -> None:
        self.kind = kind
        self.record = record
        """The operation's record, as it was last saved."""
        self.cluster = cluster
        self.order = from_json(kind.order, record.order)
        self.state = from_json(kind.state, record.state)
        self._store = store

    @property
    def has_state(self) -> bool:
        """Whether the state differs from its defaults, so that a failure would leave something to resume."""
        return self.state != self.kind.state()

    def save(self, within_s: float = _RESTART_S, **changes: Any) -> None:
        """Store the record with the present state and these `changes`, also on the other nodes that answer.

        Waits up to `within_s` for farmd. Raises FarmError if the operation was taken over.
        """
        self.record = replace(self.record, state=dict(to_json(self.state)) if self.has_state else {}, **changes)
        self.record = retry(lambda: self._store(self.record), within_s, is_restarting, _AGAIN_S)

    def status(self) -> FarmStatus:
        """Fetch this node's status as a member of the cluster. Raises FarmError if it has left for good.

        A node that has left, as before its reboot, lists no members. An operation that has begun waits for its return.
        """
        for _ in Polls(_RESTART_S if self.has_state else 0, _AGAIN_S):
            if (status := retry(self.cluster.client().status, _RESTART_S, is_restarting, _AGAIN_S).data)["members"]:
                return status
        raise HAS_LEFT.error(me=self.record.leader)

    def members(self) -> dict[str, MemberData]:
        """Fetch the status of each of today's members, by name."""
        return {member["name"]: member for member in self.status()["members"]}

    def reconcile(self) -> None:
        """Drop the nodes that are no longer members from the kind's `node_fields`. Each run begins with this."""
        if not self.kind.node_fields or not self.has_state:
            return
        state, members = self.state, self.members()
        for name in self.kind.node_fields:
            match getattr(state, name):
                case str(node) if node not in members:
                    setattr(state, name, "")
                case list(nodes):
                    nodes[:] = [node for node in nodes if node in members]
                case dict(by_node):
                    setattr(state, name, {node: value for node, value in by_node.items() if node in members})

    def aside(self, steps: Steps[ResultT]) -> Steps[ResultT]:
        """Run `steps`, which change nothing, while other operations may go first. Then wait for the lock again.

        After a failure in them the operation must end, so it needs a state without anything to undo.
        """
        if self.has_state:
            return (yield from steps)
        self.save(is_aside=True)
        result = yield from steps

        def has_lock() -> bool:
            self.save(is_aside=False)
            return not self.record.is_aside

        yield from wait(has_lock, math.inf, what="another operation to end", every_s=_AGAIN_S, ignores=())
        return result

    def stop_if_cancelled(self) -> None:
        """Raise KeyboardInterrupt if a person has cancelled or aborted the operation."""
        self.save()
        if self.record.request:
            raise KeyboardInterrupt


def conduct(
    kind: OperationKind[Any, Any], record: OperationRecord, cluster: Clients, store: StoreRecord
) -> Steps[None]:
    """Run what is left of the operation in `record`, or undo it if it is aborted, and yield its progress.

    Only the last step has an outcome, and it comes after the end is stored. A failure is such a step, not an exception.
    Throw KeyboardInterrupt in to interrupt the operation.
    """
    run = Run(kind, record, cluster, store)
    phase, failure = OperationPhase.DONE, ""
    try:
        last = yield from _carry_out(run)
    except FarmError as error:
        last, failure = end_by_error(error)
    except KeyboardInterrupt:
        last, failure = end_by_request(run.record.request)
    if last.outcome == "error":
        phase = OperationPhase.STOPPED if run.has_state else OperationPhase.FAILED
    with suppress(FarmError), uninterrupted():  # After an error, farmd takes the end from the log.
        run.save(phase=phase, failure=failure, deadline_s=clock.wall_s(), awaits_reboot=False)
    yield last


def end_by_error(error: FarmError) -> tuple[Progress, str]:
    """Return the last step of an operation that `error` has ended, and its record's `failure`."""
    text = paragraph(error.subject, error.cause, error.next_step)
    failure = error.cause.encode(errors="replace").decode()  # The API takes no file name that is no UTF-8.
    return Progress("error", text, values=error_data(error), outcome="error", kind="remark"), failure


def end_by_request(request: str) -> tuple[Progress, str]:
    """Return the last step of an operation that a person's `request` has ended, and its record's `failure`."""
    failure = "it was aborted" if request == "abort" else "it was cancelled"
    return Progress(INTERRUPTED, failure, outcome="error", kind="remark"), failure


def _carry_out(run: Run[Any, Any]) -> Steps[Progress]:
    """Run the steps or the undoing, as the record says, and return the last step without yielding it.

    Raises FarmError after a failure, and KeyboardInterrupt after a cancellation or an abort.
    """
    record = run.record
    if record.cut_offs and not run.kind.goes_on and record.request != "abort":
        yield from _undo(run)
        raise for_kind(record.kind, OPERATION_DIED).error(what=record.what, command=record.command, node=record.leader)
    try:
        if record.request == "abort" or (record.request and not run.kind.is_gentle):
            raise KeyboardInterrupt
        return (yield from _drive(run, run.kind.steps))
    except (KeyboardInterrupt, FarmError) as error:
        run.save()  # It brings the request, and raises if another node has the operation now.
        if run.record.request != "abort":
            raise
        yield from _undo(run)
        raise KeyboardInterrupt from error


def _undo(run: Run[Any, Any]) -> Steps[None]:
    """Run the kind's `undo`, if it has one, and clear the state, so that nothing is left to resume."""
    if run.kind.undo is not None and (last := (yield from _drive(run, run.kind.undo))).text:
        yield replace(last, outcome="", answer=None)
    run.state = run.kind.state()


def _drive(run: Run[Any, Any], make_steps: Callable[[Run[Any, Any]], Steps[None]]) -> Steps[Progress]:
    """Run the generator from `make_steps` with `_relay`. Start it again while an earlier run's leases linger."""
    for _ in Polls(2 * ROLL_LEASE_S if run.record.run > 1 else 0, 4 * _AGAIN_S):
        try:
            run.reconcile()
            return (yield from _relay(run, make_steps(run)))
        except FarmError as error:
            if not ROLL_BUSY.matches(error):
                raise
            refusal = error
    raise refusal


def _relay(run: Run[Any, Any], steps: Steps[None]) -> Steps[Progress]:
    """Save and yield each of `steps`, and return the last one if it has an outcome, or else a step without text.

    An interrupt is thrown into `steps`, which may have to take something back.
    """
    last: Progress | None = None
    interrupt: BaseException | None = None
    while True:
        try:
            progress = next(steps) if interrupt is None else steps.throw(interrupt)
        except StopIteration:
            return last or replace(done(""), answer=None)
        earlier, last, interrupt = last, progress if progress.outcome else None, None
        try:
            if earlier is not None:  # A nested operation has ended.
                yield replace(earlier, outcome="", kind="progress", answer=None)
            if last is None:
                _begin_step(run, progress)
                yield progress
        except (KeyboardInterrupt, FarmError) as error:
            interrupt = error


def _begin_step(run: Run[Any, Any], progress: Progress) -> None:
    """Save the step that `progress` begins, with its deadline. A bounded wait only puts the deadline off."""
    deadline_s = clock.wall_s() + (progress.within_s or STEP_S)
    try:
        if progress.step == "waiting":
            if progress.within_s and deadline_s > run.record.deadline_s:
                run.save(0, deadline_s=deadline_s)
        elif progress.kind == "progress" and progress.step != "output":
            awaits_reboot = (progress.step, progress.node) == ("reboot", run.record.leader)
            run.save(0, step=progress.step, node=progress.node, deadline_s=deadline_s, awaits_reboot=awaits_reboot)
    except FarmError as error:  # farmd may be restarting. The next save has the step, too.
        if OPERATION_TAKEN_OVER.matches(error):
            raise
