# SPDX-License-Identifier: Apache-2.0
"""Tells neighbours (hosts and routers of the same network) at which MAC address the VIPs are now.

They may remember another one: of a server that had the VIP alone, of keepalived, of an earlier `delivery`, or of a node
that is lost.

In `flood` and `multicast` a frame says "at the virtual MAC" and comes from the interface's own address: a switch must
never learn where the virtual MAC is. Neighbours that missed it, or that heard the former server later, are reminded
once a minute. In `directed` it says "here", and farmd reminds them while a node is missing (`VipReminders`).

The announcement is sent in a few rounds, because a frame may get lost and some neighbours ignore a change that follows
another too closely. Each round is sent in small bursts, because the engine's loop must not be late and switches limit
broadcasts.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace

from farmd.base.net.packet_socket import PacketSocket
from farmd.cluster.engine.settings.engine_config import EngineConfig
from farmd.host.frames import neighbour
from farmd.host.net.link_ioctl import mac_of
from farmd.model.network.rules import Address

ROUNDS_S = (0.0, 0.3, 1.5)
"""When each round begins, after the first."""
REMIND_S = 60.0
_BURST = 16
_PAUSE_S = 0.005


@dataclass(frozen=True, slots=True)
class Whereabouts:
    """The content of an announcement: the VIPs, their interfaces, and the MAC (None: each interface's own)."""

    vips: tuple[Address, ...]
    interfaces: tuple[str, ...]
    virtual_mac: bytes | None


class Announcer:
    """Sends gratuitous ARP and unsolicited Neighbour Advertisements for every VIP on every service interface."""

    def __init__(self, places: Whereabouts, may: Callable[[], bool], speaks: Callable[[], bool]) -> None:
        """Prepare to announce the VIPs in `places`.

        `may` tells whether this node serves; otherwise it sends nothing. `speaks` tells whether it is the spokesman,
        which announces for the whole cluster.
        """
        self._places = places
        self._own_macs = own_macs(places)
        """This node's MAC addresses when it last announced the VIPs, or when the engine started."""
        self._may = may
        self._speaks = speaks
        self._timers: list[asyncio.TimerHandle] = []
        self._reminder: asyncio.TimerHandle | None = None
        # Opened once: to close a packet socket takes the kernel tens of milliseconds, in which no heartbeat is sent.
        self._wire: socket.socket | None = None

    def configure(self, places: Whereabouts) -> None:
        """Adopt the VIPs, interfaces and MAC in `places`, and announce them if they changed and this is the spokesman.

        The spokesman is the node that announces for the whole cluster. Every node announces a move to another virtual
        MAC, because the spokesman misses it while its daemon is away. Without a virtual MAC, a node announces itself if
        it got another MAC address while its daemon was away.
        """
        has_moved = places.virtual_mac not in (None, self._places.virtual_mac)
        has_moved |= places.virtual_mac is None and own_macs(self._places) != self._own_macs
        has_changed, self._places = places != self._places, places
        if has_moved or (has_changed and self._speaks()):
            self.announce()

    def adopt_virtual_mac(self, before: EngineConfig | None, now: EngineConfig) -> None:
        """Adopt the virtual MAC of the configuration `now`, which replaces `before`. The core says when to announce it.

        If both configurations have the same virtual MAC, the VIPs stay where they are: that may be the spare MAC.
        """
        if before is None or before.virtual_mac != now.virtual_mac:
            self._places = replace(self._places, virtual_mac=now.virtual_mac)

    def announce(self) -> None:
        """Schedule the rounds of announcements from the beginning, cancelling any that are pending."""
        self._cancel()
        self._own_macs = own_macs(self._places)
        self._timers = [asyncio.get_running_loop().call_later(delay_s, self._send_round) for delay_s in ROUNDS_S]

    def contradict(self, *, spokesman_only: bool) -> None:
        """Announce the VIPs at once because another host claims one, unless announcements are under way.

        With a virtual MAC every node does that, because the spokesman (the node that announces for the cluster) hears
        of no claim while its daemon is away. With `spokesman_only`, and in `directed`, only the spokesman does: in
        `directed` each node would name its own MAC address, and so contradict the others.
        """
        any_node = not spokesman_only and self._places.virtual_mac is not None
        if (any_node or self._speaks()) and not self._timers:
            self.announce()

    def remind(self) -> None:
        """Announce the VIPs now and every `REMIND_S`, whenever there is a virtual MAC and this node is the spokesman.

        The spokesman is the node that announces for the whole cluster.
        """
        self._reminder = asyncio.get_running_loop().call_later(REMIND_S, self.remind)
        if self._places.virtual_mac is not None and self._speaks():
            self._send_round()

    def stop(self) -> None:
        """Stop announcing for good, and close the socket."""
        self._cancel()
        if self._reminder is not None:
            self._reminder.cancel()
        if self._wire is not None:
            self._wire.close()
            self._wire = None

    def _cancel(self) -> None:
        for timer in self._timers:
            timer.cancel()
        self._timers = []

    def _send_round(self) -> None:
        """Start sending one round: an announcement of every VIP on every interface."""
        self._timers = [timer for timer in self._timers if timer.when() > asyncio.get_running_loop().time()]
        self._send_burst(list(announcements(self._places)))

    def _send_burst(self, frames: list[tuple[str, bytes]]) -> None:
        """Send the first `_BURST` of the (interface, frame) pairs, and schedule the rest. Only
        while this node serves.
        """
        if not frames or not self._may():
            return
        self._wire = self._wire or PacketSocket()
        for interface, frame in frames[:_BURST]:
            with suppress(OSError):  # The interface is down or full: the next round comes.
                self._wire.sendto(frame, (interface, 0))
        if rest := frames[_BURST:]:
            self._timers.append(asyncio.get_running_loop().call_later(_PAUSE_S, self._send_burst, rest))


def own_macs(places: Whereabouts) -> dict[str, bytes]:
    """Return the current MAC address of each service interface, by name."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as query_socket:
        return {name: mac_of(name, query_socket) for name in places.interfaces}


def announcements(places: Whereabouts) -> Iterator[tuple[str, bytes]]:
    """Yield (interface, frame) for each announcement of one round. Interfaces that are gone are left out."""
    for name, own_mac in own_macs(places).items():
        for vip in places.vips if any(own_mac) else ():
            yield name, neighbour.announcement(places.virtual_mac or own_mac, vip, own_mac)
