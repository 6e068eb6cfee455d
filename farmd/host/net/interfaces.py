# SPDX-License-Identifier: Apache-2.0
"""The interfaces of this network namespace, by netlink: /sys may belong to another namespace."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from farmd.base.errors import KernelError
from farmd.base.phrases import suggestion
from farmd.config.farm.values import ClusterConfig
from farmd.host.net.addresses import places
from farmd.host.net.ethtool import driver_of
from farmd.host.net.netlink import talk
from farmd.model.interfaces import InterfaceFacts
from farmd.model.rules import Address


def facts(wanted: Sequence[str] | Sequence[Address]) -> tuple[InterfaceFacts, ...]:
    """The interfaces that `wanted` names, or that have its addresses: in its order, each once.

    Raises KernelError for a name that does not exist and for an address that no interface has.
    """
    links = {link.name: link for link in every()}
    holders = places()
    found = (_by_name(item, links) if isinstance(item, str) else _by_address(item, holders, links) for item in wanted)
    return tuple(dict.fromkeys(found))


def for_clients(config: ClusterConfig) -> tuple[str, ...]:
    """The interfaces that clients come by: those that farm.toml names, or the one with this member's first address."""
    return config.interfaces or tuple(link.name for link in facts(config.me.addresses[:1]))


def present(names: Sequence[str]) -> tuple[InterfaceFacts, ...]:
    """Those of the interfaces `names` that exist. Raises KernelError if there are none."""
    there = {link.name for link in every()}
    return facts([name for name in names if name in there] or names)


def _by_name(name: str, links: Mapping[str, InterfaceFacts]) -> InterfaceFacts:
    if name in links:
        return links[name]
    hint = suggestion(name, list(links), f"There are: {', '.join(sorted(links)) or 'none'}.")
    raise KernelError(f"interface {name}", "there is none of this name in this network namespace", hint)


def _by_address(
    address: Address, holders: Mapping[Address, Sequence[str]], links: Mapping[str, InterfaceFacts]
) -> InterfaceFacts:
    for link in links.values():
        if link.name in holders.get(address, ()):
            return link
    cause = f"the server has no interface with {address}"
    raise KernelError(
        f"address {address}",
        cause,
        "Configure it, or correct `name` in [node] or this member's addresses in farm.toml.",
    )


def every() -> tuple[InterfaceFacts, ...]:
    """Facts about all Ethernet-like interfaces, by index; loopback and tunnels without a MAC address are left out."""
    return ethernet(talk("network interfaces", lambda route: list(route.get_links())))


def ethernet(links: Iterable[Any]) -> tuple[InterfaceFacts, ...]:
    """As `every`, from the kernel's messages."""
    facts = [_facts(link) for link in links if len(_mac(link)) == 6 and link.get("ifname") != "lo"]
    return tuple(sorted(facts, key=lambda fact: fact.ifindex))


def _facts(link: Any) -> InterfaceFacts:
    name = str(link.get("ifname"))
    return InterfaceFacts(
        name=name,
        ifindex=int(link["index"]),
        mac=_mac(link),
        kind=str(link.get(("linkinfo", "kind")) or ""),
        driver=driver_of(name),
        mtu=int(link.get("mtu")),
    )


def _mac(link: Any) -> bytes:
    return bytes.fromhex(str(link.get("address") or "").replace(":", ""))
