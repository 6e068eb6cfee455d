# SPDX-License-Identifier: Apache-2.0
"""Loads the kernel's fence behind a load balancer, where no filter brings it along."""

from __future__ import annotations

import socket
from contextlib import suppress

from farmd.base.clock import refuse_time_namespace
from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.network import NO_KERNEL_FENCE
from farmd.base.findings.finding import Finding
from farmd.cluster.filter.control import purge
from farmd.cluster.filter.lone_fence import LoneFence
from farmd.config.farm.values import FarmConfig
from farmd.daemon.runtime.controller import UNTIL_WOKEN, Controller, ControllerStatus, StepResult
from farmd.host.net.routes import FAR, first_hop
from farmd.host.vips.routed import hops_to


class BalancerFence(Controller):
    """Delivery `external` has no filter: loads the fence on a node that has a database, and on no other.

    A node whose kernel refuses the fence serves without it, and `status` says so.
    """

    name = "balancer fence"
    every_s = 2.0
    tolerates = ()

    def __init__(self, config: FarmConfig) -> None:
        """Load the fence if this node has a database; otherwise remove what an earlier farmd has left in the kernel."""
        super().__init__()
        self._config = config
        self._ifindexes: set[int] = set()
        self._findings: list[Finding] = []
        self.fence: LoneFence | None = None
        if not config.has_database:
            purge(config.pin_dir)
            return
        try:
            refuse_time_namespace()
            self._ifindexes = self._interfaces_to_fence()
            self.fence = LoneFence(config.pin_dir, self._ifindexes)
        except (FarmError, OSError) as error:
            why = f"{error.subject}: {error.cause}" if isinstance(error, FarmError) else str(error)
            self._findings.append(NO_KERNEL_FENCE(cause=why))
            with suppress(FarmError, OSError):
                purge(config.pin_dir)

    async def step(self) -> StepResult:
        """Attach the fence to interfaces that were recreated, or that a new route uses."""
        if self.fence is None:
            return StepResult(again_s=UNTIL_WOKEN)
        if (ifindexes := self._interfaces_to_fence()) != self._ifindexes:
            self.fence.follow(ifindexes)
            self._ifindexes = ifindexes
        return StepResult()

    async def show(self) -> ControllerStatus:
        """Return this controller's status, which has a warning if the fence could not be loaded."""
        return ControllerStatus(findings=self._findings)

    def _interfaces_to_fence(self) -> set[int]:
        """Return the indexes of the interfaces to fence: those towards clients, and fenced ones that still exist."""
        # An interface stays fenced when its route goes: the route may come back while farmd hangs.
        return client_interfaces(self._config) | (self._ifindexes & dict(socket.if_nameindex()).keys())


def client_interfaces(config: FarmConfig) -> set[int]:
    """Return the indexes of the interfaces by which a database may answer its clients. Raises OSError.

    A rented server often has its member address on a private network, while clients come by the public one.
    """
    groups = config.fenced
    vips = {rule.vip for rule in config.rules if rule.group in groups}
    hops = (*hops_to(vips, config.interfaces).values(), *map(first_hop, FAR.values()))
    named = {index for index, name in socket.if_nameindex() if name in config.interfaces}
    return named | {hop.index for hop in hops if hop is not None}
