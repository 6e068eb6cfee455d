# SPDX-License-Identifier: Apache-2.0
"""Closes the other ways to the VIPs. They are on lo, and Linux takes packets for any of its addresses by any interface.

The filter is only on the service interfaces. Through another network a client could reach a server that has no lease.
So nftables drops packets for a VIP that come in by the server's other cards or heartbeat networks. Packets from
containers and tunnels still pass.
"""

from __future__ import annotations

from collections.abc import Set

from farmd.base import programs
from farmd.base.errors import reason_and_file
from farmd.config.farm.values import FarmConfig
from farmd.host.net.addresses import places
from farmd.host.net.interfaces import KernelLink, kernel_links
from farmd.host.vips.probe_rules import TABLE

_FORGET = "add table inet farmd\ndelete table inet farmd\n"
_WITHIN_S = 20


def close(config: FarmConfig) -> str:
    """Have nftables drop packets for the VIPs that arrive on other than the service interfaces.

    The rules stay until `open_again`. Return why that has failed, or "".
    """
    links = kernel_links()
    holders = places()
    cards = [link for link in links if link.has_mac]
    networks = {name for address in config.me.addresses for name in holders.get(address, ())}
    others = _through(links, {card.index for card in cards if not card.kind})
    others |= {card.index for card in cards if card.name in networks}
    others -= _through(links, {card.index for card in cards if card.name in config.interfaces})
    ways = ", ".join(sorted(f'"{link.name}"' for link in links if link.index in others))
    rules = [f"iifname {{ {ways} }} ip{'6' * (vip.version == 6)} daddr {vip} drop" for vip in config.vips if ways]
    hook = "type filter hook prerouting priority -400;"
    return _nft(f"{_FORGET}table inet farmd {{ chain vips {{ {hook}\n" + "\n".join(rules) + "\n}\n}\n")


def _through(links: list[KernelLink], cards: Set[int]) -> set[int]:
    """Return the interface indexes `cards`, plus those of their bonds, bridges and VLANs among `links`."""
    indexes = set(cards)
    for _ in range(3):  # Three levels, as for a VLAN on a bridge on a bond.
        indexes |= {link.master for link in links if link.master and link.index in indexes}
        indexes |= {link.index for link in links if link.kind == "vlan" and link.parent in indexes}
    return indexes


def open_again() -> str:
    """Remove the nftables rules of `close`, and the table of `probe_rules`. Return why that has failed, or ""."""
    return _nft(f"{_FORGET}add table {TABLE}\ndelete table {TABLE}\n")


def _nft(text: str) -> str:
    """Load the nftables script `text`, and return why that has failed, or ""."""
    try:
        return programs.run(["nft", "-f", "-"], _WITHIN_S, stdin=text.encode()).failure
    except OSError as error:
        return reason_and_file(error)
