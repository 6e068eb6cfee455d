# SPDX-License-Identifier: Apache-2.0
"""What an engine does when its daemon is gone for good, or hangs: nodes that are better off take its new clients.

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
from farmd.model.events import EventType
from farmd.model.nodes import SILENT, MemberState, NodeId
from farmd.model.rules import Address
from farmd.model.unavailability import Unavailability
from farmd.model.view import ConfigId, View

DEPUTY_S = 3.0
"""Seconds without a farmd after which the engine starts its deputy."""
HANG_S = 15.0
"""A daemon that is connected asks something each second. After so long a silence it hangs, perhaps with its disk; then
the applications that it looks after may hang, too."""
GRACE_S = 30.0
"""Long enough for a daemon to be restarted or upgraded on a server that is overloaded."""
FAREWELL_S = 60.0
"""As `farmctl node leave` gives connections by default. Nobody counts them here, so the node always waits so long."""
_POLL_S = 1.0
_MOST_ASKED = 64
"""VIPs in one poll, by turns. Each takes 20 us, in which the engine sends no heartbeat."""
_REPAIR_POLLS = 5
"""A daemon that is healthy puts a VIP back within a second, or says itself that it cannot."""
_SILENT = SILENT | {MemberState.UNHEARD}
_NO_FILTER = FilterControls()


class MarkGroupUnavailable(Protocol):
    """Says of a group whether an unavailability is there."""

    def __call__(self, group: int, cause: Unavailability, count: int, *, is_commanded: bool = False) -> None:
        """See `Node.mark_unavailable`."""


class Unattended:
    """Watches whether a daemon is there."""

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
        """`server` knows whether a daemon is connected."""
        self._server = server
        self._node, self._me, self._configs = node, me, configs
        self._mark_unavailable = mark_unavailable
        self._leave = leave
        self._emit = emit
        self._vips: deque[Address] = deque()
        self._absent: set[Address] = set()
        """Those of `_vips` that were not on this host at their last turn."""
        self._seen: set[Address] = set()
        """Those of `_vips` that the engine has found on this host. A daemon may be about to add the others."""
        self._places = Whereabouts((), (), None)
        self._macs: dict[str, bytes] = {}
        """The MAC addresses of the service interfaces, at the last poll at which a daemon was connected."""
        self._missed = 0
        """At how many polls in a row one of them was gone although a daemon was there."""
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
        """The factor for all times that a daemon gets. A view may change the timing while the engine runs."""
        config = self._configs.get(self._node.view.config_id)
        return config.settings.timing.slack if config else 1

    @property
    def lacks_vip(self) -> bool:
        """Whether a daemon is there, and yet does not put back a VIP that has vanished."""
        return self._missed >= _REPAIR_POLLS * self._slack

    @property
    def is_unfit(self) -> bool:
        """Whether the view should leave this node out: it `lacks_vip`, or it is late with an undo."""
        return self.lacks_vip or self._steps_aside

    @property
    def expected(self) -> Whereabouts:
        """What the last daemon has set up on this host. A VIP that is newer is no reason to move clients."""
        return self._places

    @expected.setter
    def expected(self, told: Whereabouts) -> None:
        self._places, self._vips = told, deque(told.vips)
        self._poll_again()  # At once, or a VIP might vanish before the engine has ever seen it.

    def watch(self) -> None:
        """From now on a daemon has `GRACE_S` to ask something; one that is connected, `HANG_S`."""
        if self._silence is not None:
            self._silence.cancel()
        self._deputy.end()
        self._is_alone = False
        self._silence = asyncio.get_running_loop().call_later(DEPUTY_S, self._deputize)
        if self._poll is None:
            self._poll_again()

    def _deputize(self) -> None:
        self._deputy.begin()
        self._is_alone = True
        self._silence = asyncio.get_running_loop().call_later(HANG_S * self._slack - DEPUTY_S, self._doubt)
        self._poll_again()

    def _poll_again(self) -> None:
        if self._poll is not None:
            self._poll.cancel()
        self._poll = asyncio.get_running_loop().call_later(_POLL_S, self._poll_again)
        with suppress(OSError, KernelError):  # A poll that fails finds nothing.
            self._miss_vips()
            self._compare_macs()
            self._miss_filter()
        self._poll_undo()

    def _poll_undo(self) -> None:
        now_ns = boot_ns()
        is_late = self._undo_due_ns is not None and now_ns >= self._undo_due_ns + LATE_NS
        steps_aside = is_late and should_step_aside(self._node.status(now_ns), self._me)
        if steps_aside and not self._steps_aside:
            text = (
                "the other nodes wait for this node to undo the unconfirmed change of the configuration. "
                "It gives all its clients away, so that they can go on without it"
            )
            self._emit(Event(EventType.UNDO_LATE, text, {}))
        self._steps_aside = steps_aside

    def _miss_vips(self) -> None:
        config = self._configs.get(self._node.view.config_id)
        served = {rule.vip for rule in config.rules} if config else set()  # A daemon that starts removes retired VIPs.
        asked = list(islice(self._vips, _MOST_ASKED))
        here = {vip for vip in asked if way(vip) is KernelWay.LOCAL}
        self._vips.rotate(-len(asked))
        gone = [vip for vip in asked if vip in served and vip not in here]
        self._seen = here | self._seen.intersection(self._vips)
        self._absent = self._absent.union(gone) - here
        lost = self._seen & self._absent & served
        if self._is_alone and gone:
            self._begin(f", and VIP {gone[0]} has vanished from this host")
        # As for the daemon, a VIP that has only lost its route does not make the node unfit.
        self._missed = self._missed + 1 if not self._is_alone and lost and lost - places().keys() else 0

    def _compare_macs(self) -> None:
        macs = own_macs(self._places)
        if self._server.is_called:
            self._macs = macs
        elif self._is_alone and (changed := [name for name, mac in macs.items() if self._macs.get(name, mac) != mac]):
            self._begin(f", and {changed[0]} has a different MAC address")

    def _miss_filter(self) -> None:
        for name in self._places.interfaces:
            if self._is_alone and self._is_unpinned(number_of(name)):
                self._begin(f", and {name} has lost its filter")

    def _doubt(self) -> None:
        if self._server.is_called:
            self._begin()
        else:
            self._silence = asyncio.get_running_loop().call_later((GRACE_S - HANG_S) * self._slack, self._begin)

    def _begin(self, besides: str = "", cause: str = "farmd does not run here, or hangs") -> None:
        if not self._given_away:
            text = f"{cause}{besides}: this node takes no new clients that others can serve"
            self._emit(Event(EventType.ENGINE_ORPHANED, text, {}))
            self._given_away = True
            self._say(True)
            self._farewell = asyncio.get_running_loop().call_later(FAREWELL_S, self._go)

    def _go(self) -> None:
        if is_spared(self._node.status(boot_ns())) and not has_data(self._node.view, self._me, self._configs):
            self._leave()
        else:
            self._farewell = asyncio.get_running_loop().call_later(FAREWELL_S, self._go)

    def hear(self, call: EngineCall[Any] | None) -> None:
        """A daemon asks something, so it is there. `withdraw` does not count: daemon after daemon may send it at its
        start and then fail, because this host or farm.toml is not right."""
        if isinstance(call, WithdrawOffer):
            return
        if isinstance(call, Pulse) and call.announced is not None:
            self._bgp.hear(call.announced)
        if isinstance(call, OfferConfigs):
            self._undo_due_ns = call.undo_due_ns
        self.watch()
        if self._is_displaced():
            self._begin(cause="the filter was lost, and the new filter waits for a new engine")
            return
        if self._given_away:
            self._say(False)
            self._given_away = False
        if self._farewell is not None:
            self._farewell.cancel()

    def _say(self, there: bool) -> None:
        # systemd starts a daemon again that has failed. So one that stays away was most likely stopped by a person.
        is_commanded = not self._server.is_called
        for group in range(len(self._node.status(boot_ns()).bitmaps)):
            self._mark_unavailable(group, Unavailability.UNATTENDED, there, is_commanded=is_commanded)


def has_data(view: View, me: NodeId, configs: Mapping[ConfigId, EngineConfig]) -> bool:
    """Whether the clients of a module with data are here. Nobody else can serve them before a daemon hands it over."""
    config = configs.get(view.config_id)
    return config is not None and any(view.weights[group][me] for group in config.settings.fenced)


def is_spared(status: NodeStatus) -> bool:
    """Whether the nodes that have a daemon are a majority. This node reports UNATTENDED, so it does not count."""
    well = {
        peer.node
        for peer in status.peers
        if peer.state not in _SILENT and Unavailability.UNATTENDED not in peer.unavailable
    }
    return status.view.voter_set.quorum(well)
