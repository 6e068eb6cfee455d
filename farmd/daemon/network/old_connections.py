# SPDX-License-Identifier: Apache-2.0
"""Ends the connections that a node no longer serves: after the loss of its lease, a leave, or the drain deadline.

Otherwise the sockets would stay: 1. A reset client connects to another node, from the same port. 2. This node gets the
client's bucket back, or takes it over when the other node dies. 3. The old socket answers the client's segments, so the
client waits forever or is reset.
"""

from __future__ import annotations

from farmd.base.clock import boot_ns
from farmd.cluster.engine.report import EngineReport
from farmd.config.farm.values import Delivery, FarmConfig
from farmd.daemon.network.connections import Census
from farmd.host.net import conntrack, interfaces, link_state, sockets
from farmd.model.rules import ClientConnection, Protocol, RuleBook
from farmd.model.view import Ballot

_CERTAIN_NS = 1_000_000_000
"""Sockets listed within this time after the loss are taken for old: a node seldom gets new clients sooner."""


class OldConnections:
    """The old connections of this node."""

    def __init__(self, config: FarmConfig) -> None:
        self._config = config
        self._lost: tuple[int, int] | None = None
        """The view in which the lease was lost, and the time. None: no loss is left to deal with."""
        self._had: tuple[list[sockets.Connection], list[ClientConnection]] | None = None
        self._held_in: Ballot | None = None
        self._held: set[bytes] = set()
        """The cookies of the sockets that were in held buckets in the view `_held_in`."""

    def begin(self, epoch: int) -> None:
        """This node has lost its lease, in view `epoch`."""
        if self._config.delivery is not Delivery.EXTERNAL:
            self._lost, self._had = (epoch, boot_ns()), None

    def regained(self, epoch: int) -> None:
        """This node has its lease back, in view `epoch`. The next `look` may come several views later."""
        if (lost := self._lost) is not None and epoch <= lost[0] + 1:
            self._lost = None

    def look(self, report: EngineReport) -> None:
        """End the old connections once `report` shows that this node was left out of a view. Raises KernelError."""
        if (lost := self._lost) is None or report.view is None:
            return
        epoch, lost_ns = lost
        is_member = self._config.me.id in report.view.members
        serves = is_member and report.started and report.has_lease
        if self._had is None:
            self._had = self._listed()
            if boot_ns() - lost_ns > _CERTAIN_NS or serves:
                self._lost = None
                return
        if not is_member or report.view.epoch > epoch + 1:  # A skipped view may have left this node out.
            self._lost = None
            self._end(*self._had)
        elif serves:
            self._lost = None

    def end_overdue(self, report: EngineReport, census: Census) -> int:
        """End the connections that the drain deadline has cut, so that no idle client hangs. Returns how many.

        An earlier census of this view found them held, and now they are not accepted any more. Raises KernelError.
        """
        ballot = report.view.ballot if report.view and report.started and report.has_lease else None
        if ballot is None or ballot != self._held_in:
            self._held_in, self._held = ballot, set()
        ended = 0
        if cut := [one for one in census.cut_sockets if one.cookie in self._held]:
            ended = self._end(cut, [])
            self._held.difference_update(one.cookie for one in cut)
        self._held.update(one.cookie for one in census.held_sockets)
        return ended

    def end_all(self) -> None:
        """This node has left the farm. A client that only waits would not notice that. Raises KernelError."""
        if self._config.filters:
            self._end(*self._listed())

    def _listed(self) -> tuple[list[sockets.Connection], list[ClientConnection]]:
        return sockets.connections(self._config.vips), list(conntrack.passed_on(self._config.vips))

    def _end(self, found: list[sockets.Connection], passed_on: list[ClientConnection]) -> int:
        """End these connections, except those of fenced modules: this node may have the only copy of their data.

        Returns the number of sockets.
        """
        config = self._config
        book = RuleBook([rule for rule in config.placing_rules() if rule.group not in config.fenced])
        # Spare programs and containers on this server: they bypass the filter, so no other node took them over.
        is_outside = link_state.is_behind(interfaces.for_clients(config))
        ours = [one for one in found if book.find(one.vip, Protocol.TCP, one.vport) and is_outside(one.client)]
        sockets.end(ours)
        for tracked in passed_on:
            if book.find(tracked.vip, Protocol.TCP, tracked.vip_port) and is_outside(tracked.client):
                conntrack.forget(tracked)
        return len(ours)
