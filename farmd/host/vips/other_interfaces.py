# SPDX-License-Identifier: Apache-2.0
"""Closes the other ways to the VIPs. They are on lo, and Linux takes packets for any of its addresses by any interface.

The filter is only on the service interfaces. Through another network a client could reach a server that has no lease.
So nftables drops packets for a VIP that come in by the server's other cards or heartbeat networks. Packets from
containers and tunnels still pass.
"""

from __future__ import annotations

from collections.abc import Mapping, Set
from typing import Any

from farmd.base import programs
from farmd.base.errors import reason_and_file
from farmd.config.farm.values import FarmConfig
from farmd.host.net.addresses import places
from farmd.host.net.interfaces import ethernet
from farmd.host.net.netlink import talk
from farmd.host.vips.probe_rules import TABLE

_FORGET = "add table inet farmd\ndelete table inet farmd\n"
_WITHIN_S = 20


def close(config: FarmConfig) -> str:
    """Install the nftables rules, which stay until `open_again`. Returns why that failed; "" on success."""
    links, holders = talk("networks", lambda route: list(route.get_links())), places()
    by_index = {int(link["index"]): link for link in links}
    cards = ethernet(links)
    networks = {name for address in config.me.addresses for name in holders.get(address, ())}
    others = _through(by_index, {card.ifindex for card in cards if not card.kind})
    others |= {card.ifindex for card in cards if card.name in networks}
    others -= _through(by_index, {card.ifindex for card in cards if card.name in config.interfaces})
    ways = ", ".join(sorted(f'"{by_index[index].get("ifname")}"' for index in others))
    rules = [f"iifname {{ {ways} }} ip{'6' * (vip.version == 6)} daddr {vip} drop" for vip in config.vips if ways]
    hook = "type filter hook prerouting priority -400;"
    return _nft(f"{_FORGET}table inet farmd {{ chain vips {{ {hook}\n" + "\n".join(rules) + "\n}\n}\n")


def _through(links: Mapping[int, Any], cards: Set[int]) -> set[int]:
    """`cards`, plus the interfaces that get frames through them: their bonds, bridges and VLANs."""
    found = set(cards)
    for _ in range(3):  # Three levels, as for a VLAN on a bridge on a bond.
        found |= {int(links[index].get("master") or index) for index in found}
        found |= {
            index
            for index, link in links.items()
            if link.get(("linkinfo", "kind")) == "vlan" and link.get("link") in found
        }
    return found


def open_again() -> str:
    """As if `close` had never been called. Also removes the table of `probe_rules`."""
    return _nft(f"{_FORGET}add table {TABLE}\ndelete table {TABLE}\n")


def _nft(text: str) -> str:
    try:
        return programs.run(["nft", "-f", "-"], _WITHIN_S, stdin=text.encode()).failure
    except OSError as error:
        return reason_and_file(error)
