# SPDX-License-Identifier: Apache-2.0
"""The interfaces of this network namespace, by netlink: /sys may belong to another namespace."""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from farmd.base.lack import may_be_gone
from farmd.base.phrases import suggestion
from farmd.config.farm.values import AttachMode, ClusterConfig
from farmd.findings.catalogue.interfaces import NO_INTERFACE_WITH_ADDRESS
from farmd.findings.catalogue.system import INTERFACE_MISNAMED
from farmd.host.net.addresses import places
from farmd.host.net.dumps import REQUEST, attributes, dump
from farmd.host.net.ethtool import driver_of, has_lro
from farmd.host.net.link_ioctl import number_of
from farmd.host.net.netlink import refused, talk
from farmd.model.interfaces import InterfaceFacts
from farmd.model.rules import Address

_GET_LINK, _LINK = 18, struct.Struct("=2xHi8x")
"""RTM_GETLINK, and of `struct ifinfomsg` the hardware type and the index."""
_MASTER, _INFO, _MASTER_KIND = 10, 18, 4
"""IFLA_MASTER, IFLA_LINKINFO, and in that IFLA_INFO_SLAVE_KIND."""
_ETHERNET = 1


def facts(wanted: Sequence[str] | Sequence[Address]) -> tuple[InterfaceFacts, ...]:
    """The interfaces that `wanted` names, or that have its addresses: in its order, each once.

    Raises KernelError for a name that does not exist and for an address that no interface has.
    """
    links = {link.name: link for link in every()}
    holders = places()
    found = (_by_name(item, links) if isinstance(item, str) else _by_address(item, holders, links) for item in wanted)
    return tuple(dict.fromkeys(found))


def for_clients(config: ClusterConfig) -> tuple[str, ...]:
    """The interfaces that clients come by: those that farm.toml names, or the one with this member's first address.

    A bridge or bond stands for its ports, unless farm.toml asks for native mode, which only a port can have. Cheap
    enough for every second. Raises KernelError if no interface has the address.
    """
    try:
        names = config.interfaces or (_with_address(config.me.addresses[0]),)
        return names if config.attach_mode is AttachMode.NATIVE else tuple(dict.fromkeys(map(top_of, names)))
    except OSError as error:
        raise refused("network interfaces", error.errno or 0) from error


def top_of(name: str) -> str:
    """The bridge or bond that takes an interface's frames before any socket; else the interface. OSError for a lack."""
    master = _ask(name).master
    return top_of(master) if master else name


class _Link(NamedTuple):
    is_ethernet: bool = False
    master: str = ""


def _ask(name: str) -> _Link:
    with may_be_gone():
        for data, start, end in dump(socket.NETLINK_ROUTE, _GET_LINK, _LINK.pack(0, number_of(name)), REQUEST):
            link = {kind: (begin, until) for kind, begin, until in attributes(data, start + _LINK.size, end)}
            info = {kind: data[begin:until] for kind, begin, until in attributes(data, *link.get(_INFO, (0, 0)))}
            is_port = info.get(_MASTER_KIND) in (b"bridge\0", b"bond\0")
            master = socket.if_indextoname(struct.unpack_from("=I", data, link[_MASTER][0])[0]) if is_port else ""
            return _Link(_LINK.unpack_from(data, start)[0] == _ETHERNET, master)
    return _Link()


def _with_address(address: Address) -> str:
    found = (name for name in places().get(address, ()) if _ask(name).is_ethernet)
    return next(found, "") or facts([address])[0].name


def present(names: Sequence[str]) -> tuple[InterfaceFacts, ...]:
    """Those of the interfaces `names` that exist. Raises KernelError if there are none."""
    there = {link.name for link in every()}
    return facts([name for name in names if name in there] or names)


def _by_name(name: str, links: Mapping[str, InterfaceFacts]) -> InterfaceFacts:
    if name in links:
        return links[name]
    hint = suggestion(name, list(links), f"There are: {', '.join(sorted(links)) or 'none'}.")
    raise INTERFACE_MISNAMED.error(interface=name, suggestion=hint)


def _by_address(
    address: Address, holders: Mapping[Address, Sequence[str]], links: Mapping[str, InterfaceFacts]
) -> InterfaceFacts:
    for link in links.values():
        if link.name in holders.get(address, ()):
            return link
    raise NO_INTERFACE_WITH_ADDRESS.error(address=address)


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
        has_lro=has_lro(name),
    )


def _mac(link: Any) -> bytes:
    return bytes.fromhex(str(link.get("address") or "").replace(":", ""))
