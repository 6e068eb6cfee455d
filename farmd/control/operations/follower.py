# SPDX-License-Identifier: Apache-2.0
"""farmctl's end of a planned operation: begins it, follows it from any node, and resumes or aborts it."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.runner import OPERATION_DIED, OPERATION_ENDED
from farmd.base.net.codec import from_json, to_json
from farmd.control.operations import clock
from farmd.control.operations.book import error_about
from farmd.control.operations.clients import Clients
from farmd.control.operations.progress import INTERRUPTED, Progress, Steps, done, is_unreached, retry
from farmd.control.operations.record import replay
from farmd.model.operations import IN_LINE, OperationPhase, OperationProgress, OperationRecord
from farmd.model.plans import ChangePlan

_BEGIN_S = 30.0
_RESTART_S = 900.0
"""An operation may restart farmd, or stop it for as long as a patch's command takes."""
_AGAIN_S = 0.5
_LAST_STEP_TRIES = 5
"""The last step is logged a moment after the record has ended."""


def begin(cluster: Clients, kind: str, order: object) -> str:
    """Have the node of `cluster` begin an operation of `kind` with the dataclass `order`, and return its ident."""
    answer = cluster.patient(_BEGIN_S).client().begin_operation(kind, to_json(order))
    return str(answer.data["record"]["ident"])


def plan(cluster: Clients, kind: str, order: object) -> ChangePlan:
    """Return the plan of the operation that `begin` would begin, or raise its refusal."""
    return cluster.patient(_BEGIN_S).plan_of(lambda client: client.begin_operation(kind, to_json(order)))


def start(cluster: Clients, kind: str, order: object, discard: Callable[[], object] = lambda: None) -> Steps[None]:
    """Begin an operation of `kind` with the dataclass `order`, and `follow` it.

    If it never runs, `discard` is called, to delete what its steps would have deleted.
    """
    follower = None
    try:
        follower = _Follower(cluster, begin(cluster, kind, order))
        yield from _follow_to_end(cluster, follower)
    finally:
        if follower is None or (follower.has_ended and follower.has_only_waited):
            discard()


def steer(cluster: Clients, name: str, command: str, changes: Mapping[str, Any] | None = None) -> Steps[None]:
    """`attach` to, `resume` or `abort` the operation that is called `name`, as `command` says, and `follow` it.

    A resumed operation gets `changes` in place of those fields of its order.
    """
    if command == "attach":
        yield from follow(cluster, name)
        return
    answer = cluster.patient(_BEGIN_S).client().steer_operation(name, command, changes)
    record = from_json(OperationRecord, answer.data["record"])
    if command == "resume":
        yield from follow(cluster, record.ident)
    elif record.step == IN_LINE and record.request == "abort":
        yield done(f"the {record.what} is taken out of the line", answer.node)
    elif not record.is_running and record.request != "abort":
        yield done(f"the {record.what} has ended already, so there is nothing to abort", answer.node)
    else:
        follower = _Follower(cluster, record.ident)
        try:
            yield from follower.follow()
        except KeyboardInterrupt:
            if not follower.has_ended:
                raise
            yield done(f"the {record.what} is aborted", answer.node)


def follow(cluster: Clients, name: str) -> Steps[None]:
    """Yield the steps of the operation with the ident or kind `name` until it ends, and raise its failure.

    Ctrl-C cancels the operation, whose remaining steps are still yielded. If anybody has cancelled or aborted it, the
    last step says so, and KeyboardInterrupt is raised.
    """
    yield from _follow_to_end(cluster, _Follower(cluster, name))


def _follow_to_end(cluster: Clients, follower: _Follower) -> Steps[None]:
    try:
        yield from _follow_or_cancel(cluster, follower)
    except KeyboardInterrupt:
        if follower.has_ended and (record := follower.record) is not None:
            text = f"the {record.what} was {'aborted' if record.request == 'abort' else 'cancelled'}"
            yield Progress(INTERRUPTED, text, kind="remark")
        raise


def _follow_or_cancel(cluster: Clients, follower: _Follower) -> Steps[None]:
    """Yield the steps that `follower` gets. At the first Ctrl-C, cancel its operation, and go on following."""
    try:
        yield from follower.follow()
    except KeyboardInterrupt:
        if follower.has_ended:
            raise
        client = cluster.patient(_BEGIN_S).client()
        answer = retry(lambda: client.steer_operation(follower.name, "cancel"), _BEGIN_S, is_unreached, _AGAIN_S)
        text = "cancelling it. A command that runs is left to end. After another Ctrl-C, that goes on without farmctl"
        if answer.data["record"]["step"] != IN_LINE:
            yield Progress("cancel", text, kind="remark")
        yield from follower.follow()


class _Follower:
    """Polls the leader of one operation for its steps, and remembers how many it has seen."""

    def __init__(self, cluster: Clients, name: str) -> None:
        self.name = name
        self.has_ended = False
        self._cluster = cluster
        self.record: OperationRecord | None = None
        self._seen = 0

    @property
    def has_only_waited(self) -> bool:
        """Whether the operation had not got beyond the line when it was last seen."""
        return self.record is not None and self.record.step == IN_LINE

    def follow(self) -> Steps[None]:
        """Yield the operation's new steps until it ends, across reboots and changes of its leader."""
        tries_left, was_silent = _LAST_STEP_TRIES, False
        while True:
            data, is_from_leader = self._fetch()
            record = from_json(OperationRecord, data["record"])
            if self.record is None or self.record.run != record.run:
                self._seen = 0
            self.name, self.record = record.ident, record
            for step in data["steps"]:
                self._seen += 1
                self.has_ended = bool(step["outcome"])
                yield replay(step)
            if self.has_ended:
                return
            if not record.is_pending and (tries_left := tries_left - 1) <= 0:
                yield self._end_without_log(record)
                return
            if not is_from_leader:
                if record.is_running and not data["holds_lock"]:
                    raise error_about(record, OPERATION_DIED)
                if record.is_pending and not was_silent:
                    yield Progress("waiting", f"waiting for {record.leader}, which runs the {record.what}")
                clock.sleep(_AGAIN_S)
            was_silent = not is_from_leader

    def _fetch(self) -> tuple[OperationProgress, bool]:
        """Fetch the record and the new steps from the leader, or else the record alone. Say which of the two it is."""
        run = self.record.run if self.record else 0
        answer = retry(
            lambda: self._cluster.client().operation(self.name, run, self._seen),
            _RESTART_S if self.record else 0,
            is_unreached,
            _AGAIN_S,
        )
        record = answer.data["record"]
        if record["leader"] == answer.node:
            return answer.data, True
        with suppress(FarmError):
            return self._cluster.on(record["leader"]).client().operation(record["ident"], run, self._seen).data, True
        return answer.data, False

    def _end_without_log(self, record: OperationRecord) -> Progress:
        """Return the last step of an operation whose log lacks it or cannot be had, or raise its failure."""
        self.has_ended = True
        if record.phase is OperationPhase.DONE:
            return done(f"the {record.what} is done", record.leader)
        if record.request:
            raise KeyboardInterrupt
        raise error_about(record, OPERATION_ENDED)
