# SPDX-License-Identifier: Apache-2.0
"""Where a module runs: on all nodes, as a single instance, or as primary and standby."""

from __future__ import annotations

from farmd.base.findings.finding import Finding
from farmd.modules.machine import ModuleState, Readiness, WaitReason
from farmd.modules.shortage import Shortage
from farmd.modules.takeover.colocation import Colocation


class Placement:
    """A module that needs no other node. `AllNodes`, `SingleInstance` and `PrimaryStandby` override what differs."""

    cut_off: Finding | None = None
    """Why clients cannot reach this node, while they can reach another that is able to run the module."""
    colocation: Colocation | None = None
    """Set if the module follows the primary of another."""
    shortage = Shortage()
    """What this node has run out of. `ShortageMonitor` puts its own in the place of this one, which never changes."""

    @property
    def wait_reason(self) -> WaitReason:
        """The reason why the module does not run on this node; empty if there is none."""
        return WaitReason("")

    @property
    def why_not_serving(self) -> str:
        """Why the module gives its clients away although nothing in it has failed."""
        return "clients cannot reach it" if self.cut_off else "its application is not running"

    @property
    def can_move(self) -> bool:
        """Whether the module runs here, and another node would take it over if this node were drained."""
        return False

    @property
    def is_sole_owner(self) -> bool:
        """Whether this node has a lease, and is the only owner of a module that runs on one node."""
        return False

    @property
    def is_usable(self) -> bool:
        """Whether the application may get clients although its checks fail. Nodes then restart it one at a time."""
        return False

    @property
    def is_dead(self) -> bool:
        """Whether the application is known to listen on none of its ports."""
        return False

    @property
    def serves_unwell(self) -> bool:
        """Whether this node has clients only because the application is healthy nowhere."""
        return False

    def note_health(self) -> None:
        """React to a possible change of the application's state or of its checks' results. The base
        class does nothing.
        """

    def displayed_state(self, state: ModuleState, readiness: Readiness) -> tuple[ModuleState, Readiness]:
        """Return the state and readiness that operators see for the module, given those of its local application."""
        return state, readiness

    def hand_over(self) -> bool:
        """Begin to hand the module over to another node. Returns False if none can take it now."""
        return False

    def is_updated(self) -> bool:
        """Return whether a package manager is updating the application now, which pauses the module's checks."""
        return False

    async def was_held(self, within_s: float) -> bool:
        """Return whether farmd has held up the application's writes within the last `within_s` seconds.

        A check that fails then does not count. The base class always returns False.
        """
        return False

    async def before_start(self) -> None:
        """Prepare a start of the whole application. A FarmError fails that start. The base class does nothing."""
