# SPDX-License-Identifier: Apache-2.0
"""Which node runs a module of mode `light`: one at a time, and another when that one is lost. Pure.

The view says who has the module's clients, and who cannot have them. All nodes see the same view, so all choose the
same node without asking each other. Two nodes can start the application if a node comes back in the milliseconds before
the view names the first. The other then stops the application. Clients have one owner all the time.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from farmd.model.cluster.nodes import NodeId
from farmd.modules.machine import ModuleState, Readiness

PATIENCE_S = 5.0
"""How long a node that has lost the others keeps the application, frozen. Its clients go at once, with its lease."""
SUCCESSOR_WAITS_S = 1.0
"""If the owner has only lost its lease, its farmd has frozen the application within this time."""


@dataclass(frozen=True, slots=True)
class OwnerSeen:
    """One node's view of who owns a single-instance module, and who could run it."""

    me: NodeId
    allowed: bool
    """The last decision allowed the application here, or the application has run here since before farmd started."""
    has_lease: bool
    """This node has a lease under a started view, so its view is the current one."""
    owners: frozenset[NodeId] = frozenset()
    """Members that have a weight in the module's group."""
    able: frozenset[NodeId] = frozenset()
    """Members that could run it: not drained, the module neither stopped nor broken there."""
    drained: frozenset[NodeId] = frozenset()
    """Members that would be able if no other were."""
    is_orphaned: bool = False
    """A node outside the view has the weight, so it has not said that the application has ended there."""
    owner_weight: int = 0
    """The owner's priority; see `farmd.modules.takeover.preference`."""


@dataclass(slots=True)
class SingleOwner:
    """Decides whether this node may run a single-instance application. Times are seconds of any one clock."""

    priorities: Mapping[NodeId, int] = field(default_factory=dict)
    """The highest is chosen, and of equal ones the lowest node."""
    is_follower: bool = False
    """The application has its leader on the owner, and may make this node its leader later."""
    is_last_resort: bool = False
    """This node tells the others that it is not able, but would run the module if none of them did."""
    why: str = "it is not known yet which node runs it"
    """What keeps the application from running here; "" if nothing does."""
    is_elsewhere: bool = False
    """Another node runs the application, or may do so. Then neither systemd nor a person may start it here."""
    _is_able: bool = False
    """This node could run the application if no other node did."""
    _leaseless_s: float | None = None
    """Since when `poll` has seen no lease. The last poll with a lease says nothing: a steady module polls rarely."""
    _orphaned_s: float | None = None

    def displayed_state(self, state: ModuleState, readiness: Readiness) -> tuple[ModuleState, Readiness]:
        """Return the module's state and readiness for operators, given those of its local application.

        A node that could run the module, but waits because another node is chosen, is shown as SECOND and Ready.
        """
        stands_by = self._is_able or self.is_follower or self.is_last_resort
        if state is ModuleState.WAIT and readiness is Readiness.NOT_READY and self.why and stands_by:
            return ModuleState.SECOND, Readiness.READY
        return state, readiness

    def poll(self, now_s: float, seen: OwnerSeen, names: dict[NodeId, str]) -> bool:
        """Return whether the application may run on this node now, and set `why` if it may not.

        `names` has the nodes' names, for that text.

        Without a lease the last decision holds for PATIENCE_S, so a short loss of the network restarts nothing.
        """
        if not seen.has_lease:
            self._leaseless_s = now_s if self._leaseless_s is None else self._leaseless_s
            if now_s - self._leaseless_s <= PATIENCE_S:
                return seen.allowed
            self.why, self._is_able, self.is_elsewhere = "this node hears no majority of the cluster", False, True
            return False
        self._leaseless_s = None
        self._is_able = seen.me in seen.able | seen.drained
        # An owner that cannot run the module any more must give its clients up before another node is chosen.
        chosen = min(seen.owners or seen.able, key=lambda node: (-self.priorities.get(node, 0), node), default=None)
        if not seen.is_orphaned or seen.owners:
            self._orphaned_s = None
        elif self._orphaned_s is None:
            self._orphaned_s = now_s
        if chosen is None:
            self.why = "no node can run it"
        elif self._orphaned_s is not None and now_s - self._orphaned_s < SUCCESSOR_WAITS_S:
            self.why = "it may still run on the node that was lost"
        elif chosen == seen.me:
            self.why = "" if seen.me in seen.able or not seen.able else "another node is chosen to run it"
        else:
            self.why = f"{names.get(chosen, 'another node')} runs it"
        self.is_elsewhere = chosen not in (None, seen.me)
        return not self.why
