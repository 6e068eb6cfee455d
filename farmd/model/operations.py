# SPDX-License-Identifier: Apache-2.0
"""The record of a planned operation, of which every node has a copy, and the API's answers about it."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, TypedDict
from urllib.parse import unquote

from farmd.model.answers import StepData
from farmd.model.plans import Consent

STEP_S = 600.0
"""How long a step may take, unless it names a time of its own."""
IN_LINE = "line"
"""The step of an operation that waits, or has left the line without running."""
DEPLOYMENT = "deployment"
"""Names an operation of any of the kinds that `farmctl deploy` begins."""
_DEPLOYING_KINDS = ("application", "compose", "deploy")
_SUBJECT_FIELDS = ("name", "module", "application", "node")
_ASKED_BY_FARMCTL = Consent(yes=True)
"""The records of release 7227c079 have no consent: its farmctl asked before it began an operation."""


class OperationPhase(StrEnum):
    """Whether an operation waits or runs, or how it has ended."""

    WAITING = "waiting"
    """It is in the line, and has changed nothing. Release 7227c079 cannot read such a record."""
    RUNNING = "running"
    STOPPED = "stopped"
    """It is half done, and waits for a person to resume or abort it. It has no lock."""
    DONE = "done"
    FAILED = "failed"
    """It has failed or was aborted, and has left nothing to resume."""


@dataclass(frozen=True, slots=True)
class OperationRecord:
    """What an operation is to do, and how far it is. While it runs, the nodes' copies are the cluster's lock."""

    ident: str
    """When it was asked for, in milliseconds, with 15 digits. That is its place in the line."""
    kind: str
    what: str
    """Its name for people, such as "restart of shop"."""
    command: str
    """The words between `farmctl` and `--attach`, `--resume` or `--abort`."""
    by: str
    leader: str
    """The node that runs it, and has its log."""
    order: dict[str, Any]
    state: dict[str, Any] = field(default_factory=dict)
    """Empty while there is nothing to resume or undo."""
    inherited: dict[str, Any] = field(default_factory=dict)
    """The state of the stopped operation that it `repeats`, and has replaced."""
    phase: OperationPhase = OperationPhase.RUNNING
    run: int = 1
    """Counts its processes. Only the process with this number may save."""
    saves: int = 0
    step: str = "start"
    node: str = ""
    """The node that `step` concerns."""
    deadline_s: float = 0.0
    """When `step` is overdue, in seconds since 1970. After the end, the time of the end."""
    awaits_reboot: bool = False
    """`step` reboots the leader, whose silence is then no death."""
    cut_offs: int = 0
    """How often its process has vanished since `state` last changed, or a person resumed it."""
    request: str = ""
    """`cancel` or `abort`, once a person has asked for that."""
    failure: str = ""
    behind: str = ""
    """While it waits: the `what` of the operation just before it."""
    consent: Consent = _ASKED_BY_FARMCTL
    """What the person agreed to at its beginning."""
    is_aside: bool = False
    """The operation only builds or rehearses for now, so operations on another `subject` may run beside it."""

    @property
    def subject(self) -> str:
        """The module, node or folder that the order is about; "" if it is about the whole cluster."""
        for name in _SUBJECT_FIELDS:
            if name in self.order:
                return str(self.order[name])
        return " ".join(self.order.get("paths") or ())

    def is_called(self, name: str) -> bool:
        """Return whether `name` fits the operation: its ident, `KIND`, or `KIND:SUBJECT`.

        The name is one part of a URL's path, so the slashes of a subject are percent-encoded in it.
        """
        kind, has_subject, subject = name.partition(":")
        is_of_kind = kind == self.kind or (kind == DEPLOYMENT and self.kind in _DEPLOYING_KINDS)
        return name == self.ident or (is_of_kind and (not has_subject or unquote(subject) == self.subject))

    def repeats(self, other: OperationRecord) -> bool:
        """Return whether the operation does the same kind of work as `other`, to the same subject."""
        return (self.kind, self.subject) == (other.kind, other.subject)

    @property
    def rank(self) -> tuple[int, int, str]:
        """The key by which the newer of two copies is the greater."""
        return self.run, self.saves, self.leader

    @property
    def is_running(self) -> bool:
        """Whether it runs, as far as this copy knows."""
        return self.phase is OperationPhase.RUNNING

    @property
    def is_waiting(self) -> bool:
        """Whether it is in the line, as far as this copy knows."""
        return self.phase is OperationPhase.WAITING

    @property
    def is_pending(self) -> bool:
        """Whether it waits or runs."""
        return self.is_waiting or self.is_running

    @property
    def is_open(self) -> bool:
        """Whether it can still be aborted."""
        return self.is_pending or self.phase is OperationPhase.STOPPED


class OperationProgress(TypedDict):
    """kind OperationProgress: the answering node's copy of an operation's record."""

    record: dict[str, Any]
    """The fields of `OperationRecord`."""
    holds_lock: bool
    """False for an operation that does not run, or whose leader is lost."""
    steps: list[StepData]
    """Some steps of the record's `run`. Only its leader has them."""


@dataclass(frozen=True, slots=True)
class RemovalOrder:
    """The removal or replacement of `node`. With `force` and `alone` as in `RekeyOrder`."""

    node: str
    force: bool = False
    alone: bool = False


@dataclass(frozen=True, slots=True)
class RekeyOrder:
    """New keys for the cluster."""

    force: bool = False
    """Even if other nodes are away, and do not get them."""
    alone: bool = False
    """Even without a quorum."""


@dataclass(frozen=True, slots=True)
class UpgradeOrder:
    """An upgrade of all nodes with the package `files`, which lie on the node that runs it."""

    files: list[str]
    force: bool = False
