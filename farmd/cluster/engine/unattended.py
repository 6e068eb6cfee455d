# SPDX-License-Identifier: Apache-2.0
"""Moves a node's new clients to healthier nodes when its daemon is gone for good, or hangs.

Its connections get a minute to end. Then the node leaves the farm, because otherwise each change of the configuration
would wait for it. But the node stays, and votes, while the nodes that have a daemon are not a majority. Otherwise two
servers whose daemons do not start would leave, and a healthy third server would lose its majority. The node also stays
if it has a database's clients: only a daemon can hand the data over. If a daemon comes back, the node serves on as
before.

Connections that NAT passes on go on meanwhile, too: a deputy looks at them in the daemon's place.

Only a daemon puts a VIP back on this host. So if a VIP vanishes meanwhile, the engine does not wait for the daemon.
The same holds if an interface loses its filter or gets another MAC address: only a daemon fixes that.
If that daemon has to load a new filter, the clients stay away until the next engine writes to it.
A daemon that talks may still be unable to look, as when it has no descriptors. So the engine always looks itself.

The engine keeps few descriptors, so if it gets none, the whole server is out of them. No program accepts a client then,
and no check can run to say so. The node steps aside until that is over.

Only a daemon undoes a change that nobody has confirmed. If it is late with that, the node steps aside (`late_undo`).
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from itertools import islice
from typing import Any, Protocol

from farmd.base.clock import boot_ns
from farmd.base.errors import KernelError
from farmd.base.lack import has_descriptors
from farmd.base.net.rpc import LineServer
from farmd.cluster.engine.calls import EngineCall, OfferConfigs, Pulse, WithdrawOffer
from farmd.cluster.engine.deputy import Deputy
from farmd.cluster.engine.filter_controls import FilterControls
from farmd.cluster.engine.kernel.announcer import Whereabouts, own_macs
from farmd.cluster.engine.kernel.bgp_deputy import BgpDeputy
from farmd.cluster.engine.late_undo import LATE_NS, should_step_aside
from farmd.cluster.engine.settings.engine_config import EngineConfig
from farmd.cluster.protocol.core import Node
from farmd.cluster.protocol.values.commands import Event, NodeStatus
from farmd.host.net.addresses import places
from farmd.host.net.link_ioctl import number_of
from farmd.host.net.routes import KernelWay, way
from farmd.model.cluster.nodes import SILENT, MemberState, NodeId
from farmd.model.cluster.unavailability import Unavailability
from farmd.model.cluster.view import ConfigId, View
from farmd.model.network.rules import Address
from farmd.model.runtime.events import EventType

DEPUTY_S = 3.0
"""Seconds without a farmd after which the engine starts its deputy."""
HANG_S = 15.0
"""A daemon that is connected asks something each second. After so long a silence it hangs, perhaps with its disk; then
the applications that it looks after may hang, too."""
GRACE_S = 30.0
"""Long enough for a daemon to be restarted or upgraded on a server that is overloaded."""
FAREWELL_S = 60.0
"""The time that connections get to end, as with `farmctl node leave`. Nobody counts them, so it always passes."""
_POLL_S = 1.0
_MOST_ASKED = 64
"""VIPs in one poll, by turns. Each takes 20 us, in which the engine sends no heartbeat."""
_SHORT_POLLS = 3
"""After so many polls in a row without descriptors, the node steps aside."""
_REPAIR_POLLS = 5
"""A daemon that is healthy puts a VIP back within a second, or says itself that it cannot."""
_SILENT = SILENT | {MemberState.UNHEARD}
_NO_FILTER = FilterControls()


class MarkGroupUnavailable(Protocol):
    """A callback that marks a group as unavailable on this node, or as available again."""

    def __call__(self, group: int, cause: Unavailability, count: int, *, is_commanded: bool = False) -> None:
        """Mark `count` rules of `group` as unavailable for `cause`; 0 clears the cause. See `Node.mark_unavailable`."""


class Unattended:
    """Watches for the daemon, and moves new clients to other nodes while it is gone or hangs."""

    def __init__(
        self,
        server: LineServer,
        node: Node,
        me: NodeId,
        configs: Mapping[ConfigId, EngineConfig],
        mark_unavailable: MarkGroupUnavailable,
        leave: Callable[[], None],
        emit: Callable[[Event], None],
        controls: FilterControls = _NO_FILTER,
    ) -> None:
        """Prepare the watch for the daemon of the node `me`; `watch` starts it.

        `server` is the engine's socket for the daemon, and knows whether one is connected. `leave` makes the node leave
        the cluster, `emit` logs an event, and `controls` inspects the filter and its NAT connections.
        """
        self._server = server
        self._node, self._me, self._configs = node, me, configs
        self._mark_unavailable = mark_unavailable
        self._leave = leave
        self._emit = emit
        self._vips: deque[Address] = deque()
        self._absent: set[Address] = set()
        """The VIPs of `_vips` that were not on this host when they were last checked."""
        self._seen: set[Address] = set()
        """The VIPs of `_vips` that the engine has found on this host. A daemon may be about to add the others."""
        self._places = Whereabouts((), (), None)
        self._macs: dict[str, bytes] = {}
        """The MAC addresses of the service interfaces, at the last poll at which a daemon was connected."""
        self._missed = 0
        """The number of polls in a row at which a VIP was missing although a daemon was there."""
        self._polls_without_descriptors = 0
        self._undo_due_ns: int | None = None
        """When this node must undo an unconfirmed change, as a daemon said last; None if it need not."""
        self._steps_aside = False
        self._is_alone = False
        self._given_away = False
        """Whether all groups are given away; while a daemon is there, only if the filter is displaced."""
        self._deputy = Deputy(controls.nat)
        self._bgp = BgpDeputy(node, me, configs)
        self._is_unpinned, self._is_displaced = controls.is_unpinned, controls.is_displaced
        self._silence: asyncio.TimerHandle | None = None
        self._poll: asyncio.TimerHandle | None = None
        self._farewell: asyncio.TimerHandle | None = None

    @property
    def _slack(self) -> int:
        """The factor by which the current timing stretches all of the daemon's deadlines. A view may change it."""
        config = self._configs.get(self._node.view.config_id)
        return config.settings.timing.slack if config else 1

    @property
    def lacks_vip(self) -> bool:
        """Whether a VIP has vanished from this host, and a running daemon has not put it back in time."""
        return self._missed >= _REPAIR_POLLS * self._slack

    @property
    def is_unfit(self) -> bool:
        """Whether the next view should leave this node out: it lacks a VIP or descriptors, or is late with an undo."""
        return self.lacks_vip or self._steps_aside or self._polls_without_descriptors >= _SHORT_POLLS

    @property
    def expected(self) -> Whereabouts:
        """The VIPs and interfaces that the last daemon has set up. A VIP that is newer is no reason to move clients."""
        return self._places

    @expected.setter
    def expected(self, told: Whereabouts) -> None:
        """Adopt the VIPs and interfaces that the daemon has set up, and check them at once."""
        self._places, self._vips = told, deque(told.vips)
        self._poll_again()  # At once, or a VIP might vanish before the engine has ever seen it.

    def watch(self) -> None:
        """Restart the wait for the daemon's next call, and end the deputy process that stands in for the daemon.

        Unless the daemon calls within `GRACE_S`, or `HANG_S` if it is connected, this node is drained. The first call
        also starts the periodic checks of VIPs and filter.
        """
        if self._silence is not None:
            self._silence.cancel()
        self._deputy.kill_child()
        self._is_alone = False
        self._silence = asyncio.get_running_loop().call_later(DEPUTY_S, self._deputize)
        if self._poll is None:
            self._poll_again()

    def _deputize(self) -> None:
        """Start the process that stands in for the silent daemon, and schedule the check for a daemon that hangs."""
        self._deputy.begin()
        self._is_alone = True
        self._silence = asyncio.get_running_loop().call_later(HANG_S * self._slack - DEPUTY_S, self._check_daemon_hang)
        self._poll_again()

    def _poll_again(self) -> None:
        """Check VIPs, MAC addresses, filter, descriptors and a due undo now, and schedule the next such check."""
        if self._poll is not None:
            self._poll.cancel()
        self._poll = asyncio.get_running_loop().call_later(_POLL_S, self._poll_again)
        with suppress(OSError, KernelError):  # A poll that fails finds nothing.
            self._check_vips()
            self._compare_macs()
            self._check_filter_pins()
        self._polls_without_descriptors = 0 if has_descriptors() else self._polls_without_descriptors + 1
        self._poll_undo()

    def _poll_undo(self) -> None:
        """Decide whether this node must step aside because its undo of an unconfirmed change is late, and log that."""
        now_ns = boot_ns()
        is_late = self._undo_due_ns is not None and now_ns >= self._undo_due_ns + LATE_NS
        steps_aside = is_late and should_step_aside(self._node.status(now_ns), self._me)
        if steps_aside and not self._steps_aside:
            text = (
                "the other nodes wait for this node to undo the unconfirmed change of the configuration. "
                "It takes no new clients, so that they can go on without it"
            )
            self._emit(Event(EventType.UNDO_LATE, text, {}))
        self._steps_aside = steps_aside

    def _check_vips(self) -> None:
        """Check that the next batch of VIPs is still on this host, and drain the node if one is gone without a daemon.

        While a daemon is there, only counts the polls at which a VIP is missing, for `lacks_vip`.
        """
        config = self._configs.get(self._node.view.config_id)
        served = {rule.vip for rule in config.rules} if config else set()  # A daemon that starts removes retired VIPs.
        asked = list(islice(self._vips, _MOST_ASKED))
        present = {vip for vip in asked if way(vip) is KernelWay.LOCAL}
        self._vips.rotate(-len(asked))
        gone = [vip for vip in asked if vip in served and vip not in present]
        self._seen = present | self._seen.intersection(self._vips)
        self._absent = self._absent.union(gone) - present
        lost = self._seen & self._absent & served
        if self._is_alone and gone:
            self._drain_unattended(f", and VIP {gone[0]} has vanished from this host")
        # As for the daemon, a VIP that has only lost its route does not make the node unfit.
        self._missed = self._missed + 1 if not self._is_alone and lost and lost - places().keys() else 0

    def _compare_macs(self) -> None:
        """Drain this node if an interface's MAC address has changed while there is no daemon.

        While a daemon is connected, records the addresses for that comparison.
        """
        macs = own_macs(self._places)
        if self._server.is_called:
            self._macs = macs
        elif self._is_alone and (changed := [name for name, mac in macs.items() if self._macs.get(name, mac) != mac]):
            self._drain_unattended(f", and {changed[0]} has a different MAC address")

    def _check_filter_pins(self) -> None:
        """Drain this node if an interface has lost its filter while there is no daemon."""
        for name in self._places.interfaces:
            if self._is_alone and self._is_unpinned(number_of(name)):
                self._drain_unattended(f", and {name} has lost its filter")

    def _check_daemon_hang(self) -> None:
        """Drain this node if the silent daemon is still connected, and so hangs; otherwise wait until `GRACE_S`."""
        if self._server.is_called:
            self._drain_unattended()
        else:
            self._silence = asyncio.get_running_loop().call_later(
                (GRACE_S - HANG_S) * self._slack, self._drain_unattended
            )

    def _drain_unattended(self, besides: str = "", cause: str = "farmd does not run here, or hangs") -> None:
        """Mark all groups unavailable so that other nodes take new clients, and schedule this node's leave.

        Logs an event whose text begins with `cause`, directly followed by `besides`. Does nothing if the groups are
        marked already.
        """
        if not self._given_away:
            text = f"{cause}{besides}: this node takes no new clients that others can serve"
            self._emit(Event(EventType.ENGINE_ORPHANED, text, {}))
            self._given_away = True
            self._mark_all_groups(True)
            self._farewell = asyncio.get_running_loop().call_later(FAREWELL_S, self._leave_if_spared)

    def _leave_if_spared(self) -> None:
        """Leave the cluster if the others keep a majority and no database is served here; otherwise try again later."""
        if is_spared(self._node.status(boot_ns())) and not has_data(self._node.view, self._me, self._configs):
            self._leave()
        else:
            self._farewell = asyncio.get_running_loop().call_later(FAREWELL_S, self._leave_if_spared)

    def record_daemon_call(self, call: EngineCall[Any] | None) -> None:
        """Record that the daemon is alive because it has made `call`, and undo a drain that its absence has caused.

        If the filter was replaced and waits for a new engine, drains the node instead. Also stores the BGP renewal or
        the undo deadline that `call` carries. `WithdrawOffer` does not count: daemon after daemon may send it at its
        start and then fail, because this host or farm.toml is not right.
        """
        if isinstance(call, WithdrawOffer):
            return
        if isinstance(call, Pulse) and call.announced is not None:
            self._bgp.record_renewal(call.announced)
        if isinstance(call, OfferConfigs):
            self._undo_due_ns = call.undo_due_ns
        self.watch()
        if self._is_displaced():
            self._drain_unattended(cause="the filter was lost, and the new filter waits for a new engine")
            return
        if self._given_away:
            self._mark_all_groups(False)
            self._given_away = False
        if self._farewell is not None:
            self._farewell.cancel()

    def _mark_all_groups(self, there: bool) -> None:
        """Mark all groups as unavailable for lack of a daemon if `there` is true; otherwise clear that mark."""
        # systemd starts a daemon again that has failed. So one that stays away was most likely stopped by a person.
        is_commanded = not self._server.is_called
        for group in range(len(self._node.status(boot_ns()).bitmaps)):
            self._mark_unavailable(group, Unavailability.UNATTENDED, there, is_commanded=is_commanded)


def has_data(view: View, me: NodeId, configs: Mapping[ConfigId, EngineConfig]) -> bool:
    """Return whether the node `me` has the clients of a module with data in `view`.

    No other node can serve them before a daemon hands the module over.
    """
    config = configs.get(view.config_id)
    return config is not None and any(view.weights[group][me] for group in config.settings.fenced)


def is_spared(status: NodeStatus) -> bool:
    """Return whether the cluster can do without this node: the live peers that have a daemon are a quorum."""
    attended = {
        peer.node
        for peer in status.peers
        if peer.state not in _SILENT and Unavailability.UNATTENDED not in peer.unavailable
    }
    return status.view.voter_set.quorum(attended)
