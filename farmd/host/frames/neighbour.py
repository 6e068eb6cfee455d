# SPDX-License-Identifier: Apache-2.0
"""ARP and Neighbour Discovery frames: how one host asks on a link whether another is there."""

from __future__ import annotations

import struct
from ipaddress import IPv4Address, IPv6Address

from farmd.base.net.checksum import ip_packet, packet_checksum
from farmd.model.network.rules import Address

ETH_P_ARP = 0x0806
ETH_P_IPV6 = 0x86DD
ETH_P_FARM = 0x88B5
"""The type of farmd's own frames. No protocol listens to it, as IEEE 802 sets it aside for experiments, and the filter
lets it pass.

Three kinds share it, and know their own by its content: those that find out who takes this server's frames
(`farmd.host.frames.reach`), those of servers that join (`farmd.control.joining.frames`), and the test of the switch
(`farmd.interfaces.doctor.flood`)."""
_BROADCAST = b"\xff" * 6
_ARP = struct.Struct("!HHBBH6s4s6s4s")
"""Hardware type, protocol type, their lengths, operation, sender's MAC and IP, target's MAC and IP (RFC 826)."""
_ARP_ETHERNET = (1, 0x0800, 6, 4)
_ARP_IEEE_802 = (6, 0x0800, 6, 4)
"""Linux takes this for the same."""
_ARP_REQUEST, _ARP_REPLY = 1, 2
_IPV6 = struct.Struct("!IHBB16s16s")
_ICMPV6 = 58
_ROUTER_SOLICITATION, _SOLICITATION, _ADVERTISEMENT = 133, 135, 136
_OPTIONS_AT = {_ROUTER_SOLICITATION: 8, _SOLICITATION: 24, _ADVERTISEMENT: 24}
EXTENSIONS = (0, 43, 60)
"""The headers behind which Linux accepts Neighbour Discovery: hop-by-hop, routing, destination options."""
_HOP_LIMIT = 255
"""Neighbour Discovery is only valid if no router can have forwarded it (RFC 4861)."""
_SOURCE_MAC_OPTION, _TARGET_MAC_OPTION = b"\x01\x01", b"\x02\x01"
_OVERRIDE = 0x20000000
_ALL_NODES = IPv6Address("ff02::1")
_SOLICITED = IPv6Address("ff02::1:ff00:0").packed[:13]


def arp_request(mac: bytes, source: IPv4Address | None, target: IPv4Address, sender: bytes | None = None) -> bytes:
    """Return a broadcast ARP request for `target`. Without a `source` it is an RFC 5227 probe, from 0.0.0.0.

    The answer goes to `mac`. `sender`: the MAC address that the frame comes from, if that is another.
    """
    asker = source.packed if source else bytes(4)
    body = _ARP.pack(*_ARP_ETHERNET, _ARP_REQUEST, mac, asker, bytes(6), target.packed)
    return _frame(_BROADCAST, sender or mac, ETH_P_ARP, body)


def announcement(mac: bytes, address: Address, sender: bytes | None = None) -> bytes:
    """Return an ARP or Neighbour Advertisement frame that tells all neighbours that `address` is at `mac`.

    `sender` is the frame's source MAC, if that is not `mac`.
    """
    if isinstance(address, IPv4Address):
        return arp_request(mac, address, address, sender)  # RFC 5227, 2.3
    return advertisement(mac, address, sender)


def is_arp_from(frame: bytes, sender: IPv4Address) -> bool:
    """Return whether `frame` is an ARP message in which `sender` announces its MAC."""
    if len(frame) < 14 + _ARP.size or frame[12:14] != ETH_P_ARP.to_bytes(2):
        return False
    *kind, _operation, _mac, address, _target_mac, _target = _ARP.unpack_from(frame, 14)
    return tuple(kind) in (_ARP_ETHERNET, _ARP_IEEE_802) and address == sender.packed


def is_arp_reply(frame: bytes, target: IPv4Address) -> bool:
    """Return whether `frame` is an ARP reply in which `target` announces its MAC."""
    return is_arp_from(frame, target) and frame[20:22] == _ARP_REPLY.to_bytes(2)


def solicited_group(address: IPv6Address) -> IPv6Address:
    """Return the solicited-node multicast group of the IPv6 `address` (RFC 4291, 2.7.1)."""
    return IPv6Address(_SOLICITED + address.packed[13:])


def link_local(mac: bytes) -> IPv6Address:
    """Return the IPv6 link-local address that is derived from `mac` (EUI-64)."""
    return IPv6Address(b"\xfe\x80" + bytes(6) + bytes((mac[0] ^ 2, *mac[1:3], 0xFF, 0xFE, *mac[3:])))


def solicitation(mac: bytes, source: IPv6Address | None, target: IPv6Address, answer_to: bytes | None = None) -> bytes:
    """Return a Neighbour Solicitation frame from `mac` for `target`, sent to its solicited-node group.

    Without a source it is the one of duplicate address detection, which is answered to all nodes. A host that is
    testing `target` just then gives it up (RFC 4862, 5.4.3). `answer_to`: the MAC address of `source`, if not `mac`.
    """
    option = _SOURCE_MAC_OPTION + (answer_to or mac) if source else b""
    message = struct.pack("!BBH4x", _SOLICITATION, 0, 0) + target.packed + option
    return _discovery(mac, source or IPv6Address(0), solicited_group(target), message)


def advertisement(mac: bytes, address: IPv6Address, sender: bytes | None = None) -> bytes:
    """Return an unsolicited Neighbour Advertisement to all nodes that `address` is at `mac` (RFC 4861, 7.2.6).

    `sender`: the MAC address that it comes from, if that is another.
    """
    message = struct.pack("!BBHI", _ADVERTISEMENT, 0, 0, _OVERRIDE) + address.packed + _TARGET_MAC_OPTION + mac
    return _discovery(sender or mac, address, _ALL_NODES, message)


def is_advertisement(frame: bytes, target: IPv6Address) -> bool:
    """Return whether `frame` is a valid Neighbour Advertisement for `target`."""
    _sender, message = _read_discovery(frame)
    return message[:1] == bytes([_ADVERTISEMENT]) and message[8:24] == target.packed


def discovered(frame: bytes) -> tuple[IPv6Address, bytes] | None:
    """Return the IPv6 address and MAC that a neighbour learns from `frame`, or None if it learns none.

    An advertisement tells those of its target, and a solicitation those of its sender.
    """
    sender, message = _read_discovery(frame)
    if not message:
        return None
    options = message[_OPTIONS_AT[message[0]] :]
    if message[0] == _ADVERTISEMENT:
        return IPv6Address(message[8:24]), _mac_in(options, _TARGET_MAC_OPTION) or frame[6:12]
    mac = _mac_in(options, _SOURCE_MAC_OPTION)
    return (IPv6Address(sender), mac) if mac else None


def _mac_in(options: bytes, kind: bytes) -> bytes:
    """Return the MAC address in the option of type `kind` among Neighbour Discovery `options`; b"" if none."""
    while len(options) >= 8 and options[1]:
        if options.startswith(kind):
            return options[2:8]
        options = options[8 * options[1] :]
    return b""


def _read_discovery(frame: bytes) -> tuple[bytes, bytes]:
    """Return the source address and ICMPv6 message of a valid Neighbour Discovery `frame`; both empty otherwise."""
    start = 14 + _IPV6.size
    if len(frame) < start or frame[12:14] != ETH_P_IPV6.to_bytes(2):
        return b"", b""
    _version, length, following, hops, sender, receiver = _IPV6.unpack_from(frame, 14)
    message = frame[start : start + length]
    if hops != _HOP_LIMIT or len(message) != length:
        return b"", b""
    while following in EXTENSIONS and len(message) >= 8:
        following, message = message[0], message[8 * (message[1] + 1) :]
    if following != _ICMPV6 or len(message) < 8 or message[0] not in _OPTIONS_AT or message[1] != 0:
        return b"", b""
    if len(message) < _OPTIONS_AT[message[0]] or packet_checksum(sender, receiver, _ICMPV6, message) != 0:
        return b"", b""
    return sender, message


def _discovery(mac: bytes, source: IPv6Address, group: IPv6Address, message: bytes) -> bytes:
    packet = ip_packet(source, group, _ICMPV6, message, hops=_HOP_LIMIT)
    return _frame(b"\x33\x33" + group.packed[12:], mac, ETH_P_IPV6, packet)


def _frame(destination: bytes, source: bytes, protocol: int, body: bytes) -> bytes:
    return destination + source + protocol.to_bytes(2) + body
