# SPDX-License-Identifier: Apache-2.0
"""Asks whether the gateway answers on the link by which clients' packets come.

It asks by ARP or Neighbour Discovery. Routers limit or filter echo requests, and the kernel's neighbour table lists a
gateway for half a minute after it has gone.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address

from farmd.base.findings.catalogue.system import RAW_SOCKETS_FORBIDDEN
from farmd.base.lack import is_lack
from farmd.base.net.packet_socket import PacketSocket
from farmd.config.farm.values import FarmConfig
from farmd.host.frames import neighbour
from farmd.host.net.addresses import interface_of, ipv6_of
from farmd.model.network.interfaces import InterfaceFacts
from farmd.model.network.rules import Address

ATTEMPTS = 3
"""Questions asked within one timeout, evenly spaced: one lost frame is not a lost gateway."""
_FRAME_BYTES = 2048


async def gateway_answers(config: FarmConfig, interface: InterfaceFacts, timeout_s: float) -> bool:
    """Return whether the gateway of profile `available` answers this node. Raises as `reachable` does."""
    assert config.gateway is not None
    flooded = config.shared_mac if config.filters else None
    return await reachable(config.gateway, interface, timeout_s, config.me.addresses[0], flooded)


async def reachable(
    gateway: Address,
    interface: InterfaceFacts,
    timeout_s: float,
    source: Address | None = None,
    shared_mac: bytes | None = None,
) -> bool:
    """Return whether `gateway` answers ARP or Neighbour Discovery on `interface` within `timeout_s`.

    `source`: this node's address, which goes into the question if it has the gateway's IP version. The result is False
    if this host lacks that address, or if the interface is down or gone. `shared_mac`: a MAC address that switches
    flood. Every second question asks for the answer there, so it arrives even if another host has stolen our own MAC.
    Raises KernelError if raw sockets are refused, and OSError for a lack.
    """
    questions, answers, protocol = _questions(gateway, interface, source, shared_mac)
    try:
        with PacketSocket() as link:
            if source is not None and not interface_of(source):
                return False
            link.bind((interface.name, protocol))
            with suppress(OSError):  # ENOBUFS here is no lack of ours: the interface drops the frame.
                return await _ask(link, questions, answers, timeout_s)
    except PermissionError as error:
        raise RAW_SOCKETS_FORBIDDEN.error(gateway=gateway) from error
    except OSError as error:
        if is_lack(error):
            raise
    return False


def _questions(
    gateway: Address, interface: InterfaceFacts, source: Address | None, shared_mac: bytes | None
) -> tuple[tuple[bytes, bytes], Callable[[bytes], bool], int]:
    """Return two frames that ask for `gateway` by turns, a test that recognises an answer, and its EtherType.

    If possible, the second frame asks for an answer that reaches all hosts.
    """
    mac = interface.mac
    if isinstance(gateway, IPv4Address):
        plain = neighbour.arp_request(mac, source if isinstance(source, IPv4Address) else None, gateway)
        probe = neighbour.arp_request(shared_mac, None, gateway, mac) if shared_mac else plain
        return (plain, probe), lambda answer: neighbour.is_arp_reply(answer, gateway), neighbour.ETH_P_ARP
    # Never without a source: a router that is starting would take its own address for a duplicate, and give it up.
    plain = probe = neighbour.solicitation(
        mac, source if isinstance(source, IPv6Address) else _link_local_address(interface), gateway
    )
    if shared_mac:  # From an address that no host has, so that the router's entry for ours stays as it is.
        probe = neighbour.solicitation(mac, neighbour.link_local(shared_mac), gateway, shared_mac)
    return (plain, probe), lambda answer: neighbour.is_advertisement(answer, gateway), neighbour.ETH_P_IPV6


def _link_local_address(interface: InterfaceFacts) -> IPv6Address:
    """Return the IPv6 link-local address of `interface`, or the one that it would have."""
    return next(
        (address for address in ipv6_of(interface.name) if address.is_link_local), neighbour.link_local(interface.mac)
    )


async def _ask(
    link: socket.socket, questions: tuple[bytes, bytes], answers: Callable[[bytes], bool], timeout_s: float
) -> bool:
    """Send the `questions` by turns on `link`, and return whether a frame that `answers` comes in `timeout_s`."""
    loop = asyncio.get_running_loop()
    for attempt in range(ATTEMPTS):
        await loop.sock_sendall(link, questions[attempt % 2])
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s / ATTEMPTS):
                while not answers(await loop.sock_recv(link, _FRAME_BYTES)):
                    pass
            return True
    return False
