# SPDX-License-Identifier: Apache-2.0
"""Asks on the wire who has the VIPs, and hears every host that answers or says so unasked."""

from __future__ import annotations

import socket
from collections.abc import Collection, Iterator, Sequence
from contextlib import ExitStack
from ipaddress import IPv4Address, IPv6Address

from farmd.base.errors import reason
from farmd.base.findings.catalogue.system import CANNOT_ASK_ABOUT_VIPS
from farmd.base.net.packet_socket import PacketSocket, arriving, queued
from farmd.config.farm.values import Delivery, FarmConfig
from farmd.host.frames import neighbour
from farmd.host.frames.packet_filter import (
    JUMP,
    JUMP_IF_EQUAL,
    LOAD_BYTE,
    LOAD_WORD,
    RETURN,
    Instruction,
    accept_if,
    open_capture,
)
from farmd.model.network.interfaces import InterfaceFacts
from farmd.model.network.rules import Address

_ATTEMPTS = 3
_PATIENCE_S = 0.3
"""After each attempt: a host that defends its address answers within milliseconds."""
_FRAME_BYTES = 2048
_ICMPV6, _ADVERTISEMENT = 58, 136
_ARP_SENDER_AT, _SOURCE_END_AT, _TARGET_END_AT = 28, 34, 74
"""Offsets in a frame. Of an IPv6 address only the last four bytes are compared."""
_AT_ONCE = 64
"""At most this many frames are read from a socket in one turn, in case of a flood."""

AddressClaim = tuple[Address, bytes]
"""A VIP, and the MAC address that some host announces for it."""


def listen(interface: str, vips: Sequence[Address]) -> list[socket.socket]:
    """Open sockets that receive the frames on `interface` which may claim one of `vips`. Raises KernelError."""
    arp = [(LOAD_WORD, 0, 0, _ARP_SENDER_AT), *_accept_one_of([vip for vip in vips if vip.version == 4])]
    discovery = [
        (LOAD_BYTE, 0, 0, 20),
        (JUMP_IF_EQUAL, 1, 0, _ICMPV6),
        (RETURN, 0, 0, 0),
        (LOAD_BYTE, 0, 0, 54),
        (JUMP_IF_EQUAL, 0, 2, _ADVERTISEMENT),
        (LOAD_WORD, 0, 0, _TARGET_END_AT),  # An advertisement claims its target, a solicitation its source.
        (JUMP, 0, 0, 1),
        (LOAD_WORD, 0, 0, _SOURCE_END_AT),
        *_accept_one_of([vip for vip in vips if vip.version == 6]),
    ]
    # Behind extension headers the target has no fixed place. With their own socket such frames crowd out no others.
    extended: list[Instruction] = []
    for header in neighbour.EXTENSIONS:
        extended += accept_if([(LOAD_BYTE, 20, header), (LOAD_BYTE, 21, 255)])
    programs = [(neighbour.ETH_P_ARP, arp), (neighbour.ETH_P_IPV6, discovery), (neighbour.ETH_P_IPV6, extended)]
    with ExitStack() as undo:
        captures = [undo.enter_context(open_capture(interface, protocol, program)) for protocol, program in programs]
        undo.pop_all()
    return captures


def _accept_one_of(addresses: Sequence[Address]) -> list[Instruction]:
    """Return BPF instructions that accept a frame if the word just loaded ends one of `addresses`."""
    program: list[Instruction] = []
    for address in addresses:
        program += [(JUMP_IF_EQUAL, 0, 1, int.from_bytes(address.packed[-4:])), (RETURN, 0, 0, _FRAME_BYTES)]
    return program


def heard(
    captures: Sequence[socket.socket], config: FarmConfig, own: Collection[bytes]
) -> tuple[set[AddressClaim], set[AddressClaim]]:
    """Read the waiting frames from `captures`, and return (claims of VIPs, claims of this node's addresses).

    Claims that put a VIP at the cluster's virtual MAC are left out.

    `own` are this server's MAC addresses. Of a flood only a part is read. In a directed farm the claims for VIPs
    include the nodes' own. Floating VIPs are left out: only `rivals` can tell their owner from another host.
    """
    addresses = {*config.vips, *config.me.addresses}
    frame_claims = {read_claim(frame, addresses) for capture in captures for frame in queued(capture, _AT_ONCE)}
    stolen = {claim for claim in frame_claims if claim and claim[0] in config.me.addresses and claim[1] not in own}
    return {
        claim for claim in frame_claims if claim and claim[0] in config.shared_vips and claim[1] != config.virtual_mac
    }, stolen


def rivals(config: FarmConfig, links: Sequence[InterfaceFacts]) -> dict[Address, set[bytes]]:
    """Return for each VIP the MACs on `links` that answer for it and are not the cluster's.

    This takes a second. Raises KernelError.
    """
    rival_macs: dict[Address, set[bytes]] = {vip: set() for vip in config.vips}
    own_ipv6 = next((address for address in config.me.addresses if isinstance(address, IPv6Address)), None)
    farm = {config.virtual_mac, config.spare_mac}
    # Peers rightly answer for these at their own MAC addresses.
    at_nodes = set(config.vips if config.delivery is Delivery.DIRECTED else config.floating_vips) & rival_macs.keys()
    for link in links:
        peers: set[bytes] = set()
        if at_nodes:
            others = [address for member in config.members if member != config.me for address in member.addresses]
            peers = set().union(*claims(others, link, own_ipv6).values())
        for vip, macs in claims(config.vips, link, own_ipv6).items():
            rival_macs[vip] |= macs - {*farm, link.mac, *(peers if vip in at_nodes else ())}
    return rival_macs


def claims(vips: Sequence[Address], link: InterfaceFacts, source: IPv6Address | None) -> dict[Address, set[bytes]]:
    """Ask on `link` who has each of `vips`, and return the MACs that answer, the cluster's own included.

    Raises KernelError.

    IPv4 is asked as RFC 5227 probes do, without a source; IPv6 with `source`, an address of this node.
    """
    macs_by_vip: dict[Address, set[bytes]] = {vip: set() for vip in vips}
    try:
        for version, protocol in ((4, neighbour.ETH_P_ARP), (6, neighbour.ETH_P_IPV6)):
            asked = [vip for vip in vips if vip.version == version]
            if asked:
                with PacketSocket() as wire:
                    wire.bind((link.name, protocol))
                    for vip, mac in _ask(wire, asked, link.mac, source):
                        macs_by_vip[vip].add(mac)
    except OSError as error:
        raise CANNOT_ASK_ABOUT_VIPS.error(interface=link.name, cause=reason(error)) from error
    return macs_by_vip


def _ask(wire: PacketSocket, vips: Sequence[Address], mac: bytes, source: IPv6Address | None) -> Iterator[AddressClaim]:
    """Ask `_ATTEMPTS` times on `wire` who has each of `vips`, and yield the claims that arrive.

    The questions come from `mac` and, for IPv6, from the address `source`.
    """
    asked_vips = set(vips)
    for _ in range(_ATTEMPTS):
        for vip in vips:
            wire.send(_question(vip, mac, source))
        yield from (claim for frame in arriving(wire, _PATIENCE_S) if (claim := read_claim(frame, asked_vips)))


def _question(vip: Address, mac: bytes, source: IPv6Address | None) -> bytes:
    """Return the ARP probe or Neighbour Solicitation from `mac` that asks who has `vip`."""
    if isinstance(vip, IPv4Address):
        return neighbour.arp_request(mac, None, vip)
    return neighbour.solicitation(mac, source, vip)


def read_claim(frame: bytes, vips: Collection[Address]) -> AddressClaim | None:
    """Return which of `vips` the `frame` announces, and at which MAC; None if it announces none of them."""
    sender = IPv4Address(frame[28:32].ljust(4))
    if neighbour.is_arp_from(frame, sender) and sender in vips:
        return sender, frame[22:28]
    claim = neighbour.discovered(frame)
    return claim if claim is not None and claim[0] in vips else None
