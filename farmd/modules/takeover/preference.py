# SPDX-License-Identifier: Apache-2.0
"""Moves a module of mode `light` back to a node with a higher priority. Pure.

As in VRRP, only the owner says its priority: that is its weight in the view. A standby that has long had a higher one
sets the owner's weight to `STEP_DOWN`. The owner then says that it cannot run the module, so the module moves as after
a drain, and never runs twice.
"""

from __future__ import annotations

from collections.abc import Mapping

from farmd.config.module.values import MAX_PRIORITY, ModuleConfig
from farmd.model.runtime.resources import ResourceState
from farmd.modules.takeover.single_owner import OwnerSeen

STEP_DOWN = MAX_PRIORITY + 1
"""An owner with this weight still has all clients."""
_ASIDE_S = 3.0
"""A successor is chosen by its configured priority, so with weighted checks it may be the wrong one of three nodes. The
former owner stays aside for this long, or the module would go back and forth between the two."""


class Preference:
    """One node's priority and failback decisions for a single-instance module. Times are seconds of any one clock."""

    def __init__(self, module: ModuleConfig, me: str, nodes: int) -> None:
        """Set up the priority of the node `me` for `module`. `nodes` is the number of nodes that have the module."""
        self._base = module.priority_of(me)
        self._weights = {check.resource: check.weight for check in module.checks if check.weight}
        self._fails_back = module.failback is True or me in (module.failback or ())
        self._delay_s = module.failback_delay_s
        self._aside_s = _ASIDE_S if nodes > 2 else 0.0
        self.priority = self._base
        self.is_sure = not self._weights
        """Every check with a weight has answered."""
        self.is_aside = False
        """This node makes way for another one."""
        self._better_since_s: float | None = None
        self._succeeded_s: float | None = None

    def weight(self, seen: OwnerSeen) -> int:
        """Return the weight that this node announces as the module's owner: its priority, or `STEP_DOWN`.

        A restarted farmd keeps the weight from the view until its weighted checks have answered.
        """
        if self.is_aside:
            return STEP_DOWN
        return seen.owner_weight if seen.me in seen.owners and not self.is_sure else self.priority

    def update_priority(self, resources: Mapping[str, ResourceState]) -> None:
        """Recompute this node's priority from the states of the module's weighted checks.

        A positive weight counts while its check passes, a negative one while it fails. No answer yet is a pass.
        """
        states = {name: resources.get(name, ResourceState.INIT) for name in self._weights}
        shifts = (
            weight for name, weight in self._weights.items() if (states[name] is ResourceState.DOWN) is (weight < 0)
        )
        self.priority = min(max(self._base + sum(shifts), 1), MAX_PRIORITY)
        self.is_sure = ResourceState.INIT not in states.values()

    def step_aside(self) -> None:
        """Mark this node as giving the module up in favour of another node, without having been asked to.

        `weight` then returns `STEP_DOWN`, which makes the module move.
        """
        self.is_aside = True
        self._succeeded_s = None

    def follow(self, now_s: float, seen: OwnerSeen) -> None:
        """Update `is_aside`, which says that this node makes way for another, from the cluster's state `seen`.

        The module's owner makes way when its weight was set to `STEP_DOWN`. That ends when another node has taken over,
        or none can. Does nothing without a lease.
        """
        if not seen.has_lease:
            return
        if not seen.able - {seen.me}:
            self.is_aside = False
        elif seen.me in seen.owners:
            self.is_aside |= seen.owner_weight == STEP_DOWN
            self._succeeded_s = None
        elif seen.owners and self.is_aside:
            self._succeeded_s = now_s if self._succeeded_s is None else self._succeeded_s
            self.is_aside = now_s - self._succeeded_s < self._aside_s

    def should_preempt(self, now_s: float, seen: OwnerSeen, *, is_steady: bool) -> bool:
        """Return whether this node should ask the module's owner to step down, because its own priority is higher.

        That needs `failback`, and the priority must have been higher for the failback delay, which these calls time.
        `is_steady` says that this node has not just recovered.
        """
        if not (self._fails_back and self.is_sure and seen.me in seen.able - seen.owners):
            self._better_since_s = None
            return False
        if len(seen.owners) != 1 or seen.owner_weight == STEP_DOWN:
            return False  # The module is moving. The delay runs on.
        if self.priority <= seen.owner_weight:
            self._better_since_s = None
            return False
        self._better_since_s = now_s if self._better_since_s is None else self._better_since_s
        return is_steady and now_s - self._better_since_s >= self._delay_s
