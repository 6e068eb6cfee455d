# SPDX-License-Identifier: Apache-2.0
"""The record of a planned operation, of which every node has a copy, and the API's answers about it."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, TypedDict

from farmd.model.answers import StepData

STEP_S = 600.0
"""How long a step may take, unless it names a time of its own."""


class OperationPhase(StrEnum):
    """Whether an operation runs, or how it has ended."""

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
    """The time of its start in milliseconds, with 15 digits."""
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
    """The state of the stopped operation of the same kind that it has replaced."""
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

    @property
    def rank(self) -> tuple[int, int, str]:
        """The key by which the newer of two copies is the greater."""
        return self.run, self.saves, self.leader

    @property
    def is_running(self) -> bool:
        """Whether it runs, as far as this copy knows."""
        return self.phase is OperationPhase.RUNNING

    @property
    def is_open(self) -> bool:
        """Whether it can still be resumed or aborted."""
        return self.phase in (OperationPhase.RUNNING, OperationPhase.STOPPED)


class OperationProgress(TypedDict):
    """kind OperationProgress: the answering node's copy of an operation's record."""

    record: dict[str, Any]
    """The fields of `OperationRecord`."""
    holds_lock: bool
    """False for a running operation whose leader is lost."""
    steps: list[StepData]
    """Some steps of the record's `run`. Only its leader has them."""


@dataclass(frozen=True, slots=True)
class RemovalOrder:
    """The removal of `node` from the cluster, with the options of `farmctl node remove`."""

    node: str
    force: bool = False
    alone: bool = False


@dataclass(frozen=True, slots=True)
class UpgradeOrder:
    """An upgrade of all nodes with the package `files`, which lie on the node that runs it."""

    files: list[str]
    force: bool = False
