# SPDX-License-Identifier: Apache-2.0
"""The values that `farmctl patch`, its operation and the nodes exchange."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NotRequired, TypedDict

from farmd.model.answers import StepData
from farmd.model.rolling import DRAIN_S

DRAIN_OWNER = "patch"
"""All patches drain under this name, so a new one ends the drain that a stopped one has left."""
HEALTHY_S = 900
"""How long a node gets to boot, and the cluster to become healthy, unless somebody says otherwise."""
COMMAND_S = 3600
"""How long an update or a command may run on a node, unless somebody says otherwise."""


@dataclass(frozen=True, slots=True)
class PatchOrder:
    """What each node does, in this order: an `update` of its packages, a `command` for its shell, and a `reboot`."""

    command: str = ""
    reboot: bool = False
    within_seconds: int = DRAIN_S
    healthy_within_seconds: int = HEALTHY_S
    update: bool = False
    command_within_seconds: int = COMMAND_S


@dataclass(slots=True)
class PatchState:
    """How far a patch is."""

    finished: list[str] = field(default_factory=list)
    drained: list[str] = field(default_factory=list)
    """The nodes that it has drained, for messages. Only farmd knows whose drain it is by now."""
    need_reboot: list[str] = field(default_factory=list)
    node: str = ""
    """Whose step it is. The other fields are about that node."""
    groups: list[str] = field(default_factory=list)
    """The groups that it served before its step."""
    failing: list[list[str]] = field(default_factory=list)
    """The module and name of each check that failed before its step."""
    has_begun: bool = False
    """Something may have been changed on it."""
    job: str = ""
    """The name under which its command runs, so that a repeated request runs it only once."""
    is_updated: bool = False
    is_changed: bool = False
    """Its update and its command have succeeded."""
    old_boot: str = ""
    """The boot that it was told to end."""

    @property
    def excused(self) -> list[tuple[str, str]]:
        """The checks that may go on failing on the node, because the patch has not broken them."""
        return [(module, check) for module, check in self.failing]

    def begin_node(self, node: str, groups: list[str]) -> None:
        """Make it the step of `node`, which serves `groups`, and forget all about the node before."""
        self.node, self.groups, self.failing, self.job, self.old_boot = node, groups, [], "", ""
        self.has_begun = self.is_updated = self.is_changed = False


class PatchData(TypedDict):
    """kind Patch: the last patch that was begun on the answering node."""

    begun_at: str
    """Empty if there was none."""
    is_done: bool
    is_running: bool
    drained: list[str]
    run: str
    """Names these `steps`. They begin anew when the patch is resumed."""
    steps: list[StepData]
    boot: str
    can_reboot: bool
    operation: NotRequired[str]
    """Its ident in `/v1/operations`."""


class PatchJobData(TypedDict):
    """kind PatchJob: one node's command in a patch."""

    is_running: bool
    status: int | None
    """Its exit status. None while it runs, and if it was cut off."""
    lines: list[str]
    offset: int
    """Where the output goes on after these lines."""
