# SPDX-License-Identifier: Apache-2.0
"""Looks whether the kernel can answer clients from the VIPs: routes, IPv6, ARP.

These belong to the administrator, and a host may lack one of them on purpose. So a missing route back is a fault only
if a farmd has seen that route since the server's start. ARP that is off is a fault only if this farmd has seen it on.
"""

from __future__ import annotations

import json
import socket
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from ipaddress import ip_address
from pathlib import Path

from farmd.base.errors import reason
from farmd.base.files.durable import replace_file
from farmd.base.net import sysctl
from farmd.base.phrases import listed
from farmd.config.farm.values import FarmConfig
from farmd.host.net.addresses import ipv6_of, places
from farmd.host.net.link_ioctl import carrier_of, uses_arp
from farmd.host.net.netlink import refusals
from farmd.host.net.routes import FAR, KernelWay, advertised_s, knows_a_router, silent_routers, way
from farmd.host.vips import setup, unfiltered
from farmd.model.network.rules import Address

_REPAIR_S = 0.5
"""A new IPv6 address gets its local route a moment later."""
_BELIEVE_S = 5.0
"""A network manager that sets an interface up again has put its routes back by then."""
_RENEWED_S = 300.0
"""An advertised route counts when it has outlasted its first lifetime by this much: a router keeps renewing it."""
_FILE = "routes.json"
"""In `run_dir`, for the next farmd: the VIPs that have had routes back, and the faults that have lasted."""


@dataclass(frozen=True, slots=True)
class AnswerFault:
    """Why some clients get no answer from this host."""

    text: str
    remedy: str
    is_sure: bool = field(default=False, compare=False)
    """Another node would serve the clients better. If that is in doubt, this node keeps them."""
    unrouted: Address | None = None
    """The VIP whose local route is gone."""
    arpless: str = ""
    """The interface whose ARP was switched off."""
    without_link_local: str = ""
    """The interface that has IPv6 addresses, but no link-local one."""


class AnswerWatch:
    """Finds what keeps this host from answering clients. It repairs what it can, and keeps the rest in `faults`."""

    def __init__(self, run_dir: Path, report: Callable[[str], None]) -> None:
        """Load the routes and faults that the last farmd has saved in `run_dir`.

        `report` gets a sentence if that file cannot be read.
        """
        self.faults: tuple[AnswerFault, ...] = ()
        """Those that have lasted."""
        self._since_s: dict[AnswerFault, float] = {}
        self._tried: set[AnswerFault] = set()
        self._had_arp: set[str] = set()
        self._had_neighbours: set[Address] = set()
        self._had_router: set[Address] = set()
        self._counts_at_s: dict[Address, float] = {}
        """For each VIP whose default route is an advertised one: when that route begins to count."""
        self._path, self._noted = run_dir / _FILE, ""
        self._inherited: set[str] = set()
        """The last farmd's faults. They count at once, or this node would take clients at each restart."""
        try:
            near, far, faults = json.loads(self._path.read_text())
            self._had_neighbours, self._had_router = set(map(ip_address, near)), set(map(ip_address, far))
            self._inherited = set(faults)
        except FileNotFoundError:
            pass  # This is the first farmd since the server's start, or since it joined the farm.
        except (OSError, ValueError, TypeError) as error:
            report(
                f"{self._path} cannot be read: {reason(error)}. So farmd cannot report a route back to the clients "
                "that was lost before this start of farmd. See `ip route`"
            )

    @property
    def is_watching(self) -> bool:
        """Whether the last `poll` has found a fault. If not, only a change of this host calls for the next poll."""
        return bool(self._since_s)

    def poll(self, config: FarmConfig, now_s: float) -> list[str]:
        """Check whether this host can answer from its VIPs, update and save `faults`, and repair what can be repaired.

        Each fault is repaired at most once, after it has lasted `_REPAIR_S`. Returns a description of each repair made.
        Raises KernelError.
        """
        with refusals("routes"), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as ask:
            current = [
                *self._link_faults(config, ask),
                *_link_local_faults(config, ask),
                *self._vip_route_faults(config, now_s),
            ]
            current += self._router_faults(config)
            is_up = all(carrier_of(name, ask) == (True, True) for name in config.interfaces)
        # Routes may go with a link. Their time to come back begins when it is up again.
        self._since_s |= {fault: now_s - 2 * _BELIEVE_S for fault in current if fault.text in self._inherited}
        current = [fault for fault in current if is_up or fault in self.faults or fault.text in self._inherited]
        self._inherited = set()
        self._since_s = {fault: self._since_s.get(fault, now_s) for fault in current}
        self.faults = tuple(fault for fault, since_s in self._since_s.items() if now_s - since_s >= _BELIEVE_S)
        self._save_state()
        self._tried &= set(current)
        changes = []
        for fault, since_s in self._since_s.items():
            if fault in self._tried or now_s - since_s < _REPAIR_S:
                continue
            self._tried.add(fault)  # Once only: a VIP that came and went each second would harm its clients.
            if fault.arpless:
                changes += setup.switch_arp_on(fault.arpless)
            if fault.without_link_local:
                changes += setup.add_link_local(fault.without_link_local)
            if fault.unrouted is not None:
                changes += setup.renew(config, fault.unrouted)
        return changes

    def _save_state(self) -> None:
        """Save the VIPs that have had routes back, and the lasting faults, for the next farmd."""
        near, far = sorted(map(str, self._had_neighbours)), sorted(map(str, self._had_router))
        if (text := json.dumps([near, far, [fault.text for fault in self.faults]])) != self._noted:
            with suppress(OSError):  # The next poll tries again.
                replace_file(self._path, text.encode())
                self._noted = text

    def _link_faults(self, config: FarmConfig, ask: socket.socket) -> Iterator[AnswerFault]:
        """Yield the faults of the service interfaces: a VIP's network without filter, ARP off, or IPv6 off.

        ARP counts only where an earlier call has seen it on. Nothing is yielded if `config` uses no filter. `ask` is
        any socket, for ioctls.
        """
        if not config.filters:
            return  # A balancer outside may bring clients by a tunnel.
        for error in unfiltered.unfiltered(config).values():  # Never sure: clients may come by the named card.
            yield AnswerFault(f"{error.subject}: {error.cause}", error.next_step)
        names = config.interfaces
        arp = {name: uses_arp(name, ask) for name in names}
        self._had_arp |= {name for name in names if arp[name]}
        for name in (name for name in names if name in self._had_arp and arp[name] is False):
            text = f"ARP is switched off on {name}, so clients get no answer from this node"
            yield AnswerFault(text, f"Run `ip link set {name} arp on`", arpless=name)
        has_ipv6_vip = any(vip.version == 6 for vip in config.host_vips)
        if has_ipv6_vip and names and all(sysctl.read(f"ipv6/conf/{name}/disable_ipv6") for name in names):
            text = f"IPv6 is switched off on {listed(names)}, so this node cannot answer IPv6 clients"
            step = f"Run `sysctl net/ipv6/conf/{names[0]}/disable_ipv6=0`, and give it its IPv6 address and routes"
            yield AnswerFault(text, step, is_sure=True)

    def _vip_route_faults(self, config: FarmConfig, now_s: float) -> Iterator[AnswerFault]:
        """Yield the routing faults of the VIPs on this host: no local route, or no route back to the clients any more.

        This also records which routes back exist, because a missing one is a fault only if it was seen before.
        """
        local_addresses = places()
        taken = set(map(int, local_addresses))
        for vip in (vip for vip in config.host_vips if vip in local_addresses):
            if (inward := way(vip)) is not KernelWay.LOCAL:
                text = f"the kernel has no local route for VIP {vip}, so its clients get no answer from this node"
                step = "See `ip rule` and `ip route show table local`"
                if inward is KernelWay.OTHER:  # A fault of its own, so farmd repairs again when the blackhole has gone.
                    step += ", and remove what drops packets for the VIP"
                yield AnswerFault(text, step, is_sure=config.filters, unrouted=vip)
                continue
            beside = map(int(vip).__xor__, range(1, len(local_addresses) + 2))
            nearby = (way(type(vip)(number), vip) for number in beside if number not in taken)
            near, far = next(nearby), way(FAR[vip.version], vip)
            if near is KernelWay.NEIGHBOUR:
                self._had_neighbours.add(vip)
            if far not in (KernelWay.NEIGHBOUR, KernelWay.ROUTER):
                self._counts_at_s.pop(vip, None)
            elif vip not in self._had_router and self._is_meant(config, vip, now_s):
                self._had_router.add(vip)
            # A blackhole route for one of the two addresses may be meant. One for both drops all answers.
            if (near is KernelWay.NONE or near is far is KernelWay.OTHER) and vip in self._had_neighbours:
                text = f"this node has lost its route to the network of VIP {vip}, so it cannot answer clients there"
                step = f"Give the interface its IPv{vip.version} address and routes again; see `ip rule`"
                step += _or_forget(config)
                yield AnswerFault(text, step, is_sure=config.filters and not knows_a_router(vip.version))
            elif far is KernelWay.NONE and vip in self._had_router:
                yield _without_default_route(config, vip.version)
            elif vip in self._had_neighbours and near is KernelWay.OTHER is next(nearby):  # One host may be banned.
                text = f"a route or rule drops this node's answers to clients in the network of VIP {vip}"
                step = f"Find it by `ip -{vip.version} route` and `ip -{vip.version} rule`, and remove it"
                yield AnswerFault(text, step + _or_forget(config))

    def _router_faults(self, config: FarmConfig) -> Iterator[AnswerFault]:
        """Yield a fault for each router for the VIPs' clients that does not answer.

        Such a fault is never sure: a router that is down is silent for all nodes, and only the probes compare them.
        """
        ends = ((FAR[vip.version], vip) for vip in config.host_vips if vip in self._had_router)
        for router, name in silent_routers(ends):
            text = f"the router {router} does not answer on {name}, so clients behind it get no answer from this node"
            step = f"Check that router, and its address in `ip -{router.version} route show default table all`"
            yield AnswerFault(text, step)

    def _is_meant(self, config: FarmConfig, vip: Address, now_s: float) -> bool:
        """Return whether the default route for answers from `vip` counts as the administrator's own.

        Any host can advertise an IPv6 route for a while. So an advertised route counts only if `config` has an IPv6
        gateway, or once `now_s` is `_RENEWED_S` past the end of the lifetime first seen.
        """
        if vip.version == 4 or (config.gateway is not None and config.gateway.version == 6):
            return True
        left_s = advertised_s(FAR[6], vip)
        return left_s is None or now_s >= self._counts_at_s.setdefault(vip, now_s + left_s + _RENEWED_S)


def _link_local_faults(config: FarmConfig, ask: socket.socket) -> Iterator[AnswerFault]:
    """Yield a fault for each service interface that has IPv6 addresses, but no link-local one.

    Nothing is yielded unless `config` has an IPv6 VIP. `ask` is any socket, for ioctls.

    To answer from a VIP, the kernel must ask for a neighbour's MAC address. It asks only from a link-local address. An
    interface without any IPv6 address may be meant for IPv4 only. A tunnel has no neighbours to ask.
    """
    if not any(vip.version == 6 for vip in config.host_vips):
        return
    for name in config.interfaces:
        ipv6_addresses = ipv6_of(name)
        if ipv6_addresses and not any(address.is_link_local for address in ipv6_addresses) and uses_arp(name, ask):
            text = f"{name} has no IPv6 link-local address (fe80::), so new IPv6 clients get no answer from this node"
            step = f"Add one, with a number N that no other host has: `ip address add fe80::N/64 dev {name}`"
            yield AnswerFault(text, step, is_sure=True, without_link_local=name)


def forget(config: FarmConfig) -> None:
    """Delete the file in which `AnswerWatch` saves routes and faults. Errors are ignored.

    Call this when the server has left its cluster: the next cluster may need other routes.
    """
    with suppress(OSError):
        (config.run_dir / _FILE).unlink()


def _or_forget(config: FarmConfig) -> str:
    """Return the end of a remedy that says how to make farmd forget a route that was removed on purpose."""
    return f"; if you removed the route on purpose, remove {config.run_dir / _FILE} and restart farmd"


def _without_default_route(config: FarmConfig, version: int) -> AnswerFault:
    """Return the fault for a lost default route of the IP `version`.

    It is sure only with a gateway in farm.toml and no other router: otherwise all clients may be neighbours, or
    narrower routes may lead to them.
    """
    text = f"this node has lost its IPv{version} default route, so clients behind a router may get no answer from it"
    has_gateway = config.gateway is not None and config.gateway.version == version
    step = f"Add it again: `ip route add default via {config.gateway if has_gateway else 'ROUTER'}`{_or_forget(config)}"
    return AnswerFault(text, step, is_sure=has_gateway and not knows_a_router(version))
