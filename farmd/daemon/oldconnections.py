# SPDX-License-Identifier: Apache-2.0
"""Ends the connections that a node had when it lost its lease, if others got its clients since: they have reset them.

Else they would stay here. 1. Such a client connects to another node, from the same port. 2. This node gets the client's
bucket again, or that of the other node when it dies. 3. The old connection answers the client's segments: the client
waits for ever, or is reset.
"""

from __future__ import annotations

from farmd.base.clock import boot_ns
from farmd.cluster.engine.report import EngineReport
from farmd.config.farmconfig import Delivery, FarmConfig
from farmd.host import conntrack, interfaces, linkstate, sockets
from farmd.model.rules import ClientConnection, Protocol, RuleBook

_CERTAIN_NS = 1_000_000_000
"""A node that was given up seldom gets clients again sooner: all that it has until then are old connections."""


class OldConnections:
    """Those of one node."""

    def __init__(self, config: FarmConfig) -> None:
        self._config = config
        self._lost: tuple[int, int] | None = None
        """In which view the lease was lost, and when; None: it was not, or that is settled."""
        self._had: tuple[list[sockets.Connection], list[ClientConnection]] | None = None

    def begin(self, epoch: int) -> None:
        """This node has lost its lease, in view `epoch`."""
        if self._config.delivery is not Delivery.EXTERNAL:
            self._lost, self._had = (epoch, boot_ns()), None

    def look(self, report: EngineReport) -> None:
        """What the engine says now. Raises KernelError."""
        if self._lost is None or report.view is None:
            return
        epoch, lost_ns = self._lost
        is_member = self._config.me.id in report.view.members
        serves = is_member and report.started and report.deadline_ns > report.at_ns
        if self._had is None:
            vips = self._config.vips
            self._had = sockets.connections(vips), conntrack.passed_on(vips)
            if boot_ns() - lost_ns > _CERTAIN_NS or serves:
                self._lost = None
                return
        if not is_member or report.view.epoch > epoch + 1:  # It may not have seen the view that left it out.
            self._lost = None
            self._end(*self._had)
        elif serves:
            self._lost = None

    def _end(self, found: list[sockets.Connection], passed_on: list[ClientConnection]) -> None:
        """A database's clients are left to its module, which may still be the only one that has its data."""
        config = self._config
        book = RuleBook([rule for rule in config.rules if rule.group not in config.fenced])
        # Programs and containers on this server do not come through the filter: they are served here all the time.
        is_outside = linkstate.is_behind(interfaces.for_clients(config))
        sockets.end(one for one in found if book.find(one.vip, Protocol.TCP, one.vport) and is_outside(one.client))
        for tracked in passed_on:
            if book.find(tracked.vip, Protocol.TCP, tracked.vip_port) and is_outside(tracked.client):
                conntrack.forget(tracked)
