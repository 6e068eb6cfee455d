# SPDX-License-Identifier: Apache-2.0
"""The nftables rules that keep all but the nodes and their stacks from a stack's private ports. Pure."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from farmd.config import stacks
from farmd.model.network.rules import Address

_TABLE = "inet farmd-private"


def guard_rules(endpoints: Sequence[tuple[Address, int]], nodes: Collection[Address]) -> str:
    """Return the nft commands that replace farmd's table. Without `endpoints`, they only remove it.

    The rules come before the engine's address translation, which would lead a client past the node's own firewall.
    """
    lines = [f"table {_TABLE}", f"delete table {_TABLE}"]
    if endpoints:
        lines += [f"table {_TABLE} {{", "chain private {", "type filter hook prerouting priority raw;"]
        lines += ['iifname "lo" accept', f'iifname "{stacks.BRIDGE_PREFIX}*" accept']
        lines += [f"{_family(node)} saddr {node} accept" for node in nodes]
        lines += [f"{_family(vip)} daddr {vip} tcp dport {port} drop" for vip, port in endpoints]
        lines += ["}", "}"]
    return "\n".join([*lines, ""])


def _family(address: Address) -> str:
    """Return nft's word for the header that has `address`."""
    return "ip" if address.version == 4 else "ip6"
