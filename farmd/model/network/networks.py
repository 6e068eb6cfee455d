# SPDX-License-Identifier: Apache-2.0
"""Networks of clients, packed: lists have 100,000 of them, for which `ipaddress` takes seconds."""

from __future__ import annotations

from collections.abc import Iterable
from socket import AF_INET, AF_INET6, inet_ntop, inet_pton

from farmd.model.network.rules import Address, mapped

PackedNetwork = bytes
"""The first address in 16 bytes, IPv4 as ::ffff:a.b.c.d, and the length of its prefix in that form."""

NETWORK_BYTES = 17
_MAPPED = bytes(10) + b"\xff\xff"
_MAPPED_BITS = 96
_ALL_BITS = 128
_ONE_HOST = bytes([_ALL_BITS])


def pack_network(text: str) -> PackedNetwork:
    """Parse an IP address, or a network such as `192.0.2.0/24`, into 17 bytes: the address and its prefix length.

    Host bits are cleared. Raises ValueError with the end of a sentence, such as "is no IP address or network".
    """
    host, slash, prefix = text.partition("/")
    try:
        address = inet_pton(AF_INET6, host) if ":" in host else _MAPPED + inet_pton(AF_INET, host)
    except (OSError, ValueError):
        raise ValueError("is no IP address or network") from None
    if not slash:
        return address + _ONE_HOST
    longest = _ALL_BITS if ":" in host else _ALL_BITS - _MAPPED_BITS
    if not (prefix.isascii() and prefix.isdecimal() and len(prefix) <= 3 and 0 < int(prefix) <= longest):
        raise ValueError(f"has no prefix length from 1 to {longest}")
    return _shortened(address, int(prefix) + _ALL_BITS - longest)


def is_network(text: str) -> bool:
    """Return whether `text` is a valid IP address, or a network such as `192.0.2.0/24`."""
    try:
        if "/" in text or ":" in text:
            pack_network(text)
        else:
            inet_pton(AF_INET, text)
    except (OSError, ValueError):
        return False
    return True


def pack_networks(texts: Iterable[str]) -> set[PackedNetwork]:
    """Read many addresses and networks, faster than `pack_network` does one by one. Raises ValueError."""
    try:
        return {
            pack_network(text) if "/" in text or ":" in text else _MAPPED + inet_pton(AF_INET, text) + _ONE_HOST
            for text in texts
        }
    except OSError:
        raise ValueError("is no IP address or network") from None


def host_network(address: Address) -> PackedNetwork:
    """Return the network that has only this address."""
    return mapped(address) + _ONE_HOST


def network_text(network: PackedNetwork) -> str:
    """Return a network as people write it, a single address without a prefix."""
    if network.startswith(_MAPPED):
        host, prefix_bits = inet_ntop(AF_INET, network[12:16]), network[16] - _MAPPED_BITS
    else:
        host, prefix_bits = inet_ntop(AF_INET6, network[:16]), network[16]
    return host if network[16] == _ALL_BITS else f"{host}/{prefix_bits}"


def networks_around(network: PackedNetwork) -> list[PackedNetwork]:
    """Return a network and all of its IP version that contain it, the narrowest first."""
    shortest = _MAPPED_BITS if network.startswith(_MAPPED) else 1
    return [_shortened(network[:16], prefix_bits) for prefix_bits in range(network[16], shortest - 1, -1)]


def is_ipv4(network: PackedNetwork) -> bool:
    """Return whether a network has IPv4 addresses."""
    return network.startswith(_MAPPED)


def contains(outer: PackedNetwork, inner: PackedNetwork) -> bool:
    """Return whether all addresses of `inner` are in `outer`. No IPv6 network contains one of IPv4."""
    return is_ipv4(outer) == is_ipv4(inner) and outer[16] <= inner[16] and _shortened(inner[:16], outer[16]) == outer


def last_address(network: PackedNetwork) -> bytes:
    """Return the 16 bytes of a network's highest address."""
    return (int.from_bytes(network[:16]) | (1 << _ALL_BITS - network[16]) - 1).to_bytes(16)


def halves(network: PackedNetwork) -> tuple[PackedNetwork, PackedNetwork]:
    """Split a network of two or more addresses in the middle."""
    prefix_bits = network[16] + 1
    return _shortened(network[:16], prefix_bits), _shortened(last_address(network), prefix_bits)


def client_network(address: str) -> PackedNetwork:
    """Return what counts as one client: an IPv4 address, or the /64 of an IPv6 address."""
    host = pack_network(address)
    return host if host.startswith(_MAPPED) else _shortened(host[:16], 64)


def split_networks(joined: bytes) -> list[PackedNetwork]:
    """Split the concatenated bytes `joined` into packed networks of 17 bytes each."""
    return [joined[at : at + NETWORK_BYTES] for at in range(0, len(joined), NETWORK_BYTES)]


def _shortened(address: bytes, prefix_bits: int) -> PackedNetwork:
    """Return the packed network of `prefix_bits` that contains the 16-byte `address`."""
    host_bits = _ALL_BITS - prefix_bits
    return (int.from_bytes(address) >> host_bits << host_bits).to_bytes(16) + bytes([prefix_bits])
