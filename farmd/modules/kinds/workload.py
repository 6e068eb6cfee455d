# SPDX-License-Identifier: Apache-2.0
"""The one interface behind which the kinds of module differ. Each default is that of a kind that needs nothing."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from farmd.base.findings.finding import Finding
from farmd.base.terminal import printable
from farmd.config.module.values import ModuleConfig
from farmd.model.new_standby import SpareLack


@dataclass(frozen=True, slots=True)
class OtherNode:
    """The standby of a mirror module, or a node that may become it."""

    name: str
    post: Callable[[str, Mapping[str, Any]], Awaitable[Any]]
    """Sends a body to a path of its API, and returns the answer's data. Raises FarmError."""
    guests: Sequence[str] = ()
    """The libvirt guests that it may have to run."""
    is_ready: bool = True
    """If not, it is asked nothing."""


class Workload:
    """What the module `config` runs."""

    first_answer_s = 60.0
    """How long it may take to answer after a start."""
    runs_own_units = False
    """It is the user's units: these come from packages, a new node may lack them, and they may start containers."""
    moves_with_memory = False
    """A planned move keeps its connections."""
    is_fenced_by_group = False
    """It has no network until this node owns its group, so its health cannot decide on that."""
    drill_program = ""
    """The Python module that makes its drill; "" if the sandbox starts its services."""
    unit_prefix = ""
    """What the names of its processes leave out in the log."""
    more_units: Sequence[str] = ()
    """Patterns of the units whose log is the module's, beside its services and timers."""
    data_owner = ""
    """The user who owns all files in its mirror, whatever number that has on the other node."""
    bridge_prefix = ""
    """How the names of the interfaces begin behind which it runs."""

    def __init__(self, config: ModuleConfig) -> None:
        self.config = config

    # ---- on the node that runs it ----

    def control_groups(self) -> list[Path]:
        """Return where it has processes outside the module's units. Raises KernelError without cgroup v2."""
        return []

    def progress(self) -> str:
        """Return how far its start or stop is, if it tells."""
        return ""

    def standing(self) -> str:
        """Return what `status` says of it beside the module's state."""
        return ""

    def is_saving(self) -> bool:
        """Return whether its stop saves its memory, which takes as long as it needs."""
        return False

    def is_unchecked(self) -> bool:
        """Return whether farmd sees only that it runs, and not whether it serves."""
        return False

    def running_release(self) -> str:
        """Return what tells the release that runs from others; "" if it has none."""
        return ""

    # ---- for the node that would take over ----

    def devices(self) -> str:
        """Return a text that changes when `failover_findings` may have changed."""
        return ""

    async def failover_findings(self, standby: OtherNode) -> list[Finding]:
        """Return what it has here that would not fail over to `standby`."""
        return []

    async def passing_findings(self, standby: OtherNode) -> list[Finding]:
        """Return what `standby` lacks but is fetching. That is cheap, and is asked often until it has passed."""
        return []

    async def spare_lacks(self, spare: OtherNode) -> list[SpareLack]:
        """Return what `spare` lacks to run it. Raises FarmError, OSError."""
        return []

    async def has_release(self, of_primary: str | None) -> bool:
        """Return whether this standby has the `running_release` of the primary, which is None if that runs none.

        Until then a drill would report what is about to pass, and other findings name what does not.
        """
        return True


def lack(reason: str, cause: str, step: str) -> SpareLack:
    """Return one reason why a node cannot become a standby. The texts may come from that node."""
    return SpareLack(reason=reason, cause=printable(cause), step=printable(step))
