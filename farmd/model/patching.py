# SPDX-License-Identifier: Apache-2.0
"""The values that `farmctl patch`, its operation and the nodes exchange."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TypedDict

from farmd.model.answers import StepData
from farmd.model.rolling import DRAIN_S

DRAIN_OWNER = "patch"
"""All patches drain under this name, so a new one ends the drain that a stopped one has left."""
HEALTHY_S = 900
"""How long a node gets to boot, and the cluster to become healthy, unless somebody says otherwise."""


@dataclass(frozen=True, slots=True)
class PatchOrder:
    """A `command` for the shell of each node, a `reboot` after it, or both."""

    command: str = ""
    reboot: bool = False
    within_seconds: int = DRAIN_S
    healthy_within_seconds: int = HEALTHY_S


@dataclass(slots=True)
class PatchRecord:
    """How far a patch is. It lies on the node where it was begun, and outlasts that node's reboot."""

    order: PatchOrder
    by: str
    begun_at: str
    finished: list[str] = field(default_factory=list)
    drained: list[str] = field(default_factory=list)
    """The nodes that it has drained, and so must undrain. A drain by a person stays."""
    node: str = ""
    """Whose turn it is. The next three fields are about that node."""
    job: str = ""
    """The name under which its command runs, so that a repeated request runs it only once."""
    is_changed: bool = False
    """Its command has succeeded."""
    old_boot: str = ""
    """The boot that it was told to end."""
    failure: str = ""
    is_done: bool = False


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


class PatchJobData(TypedDict):
    """kind PatchJob: one node's command in a patch."""

    is_running: bool
    status: int | None
    """Its exit status. None while it runs, and if it was cut off."""
    lines: list[str]
    offset: int
    """Where the output goes on after these lines."""
