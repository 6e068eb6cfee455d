# SPDX-License-Identifier: Apache-2.0
"""The interfaces of this network namespace, by netlink: /sys may belong to another namespace."""

from __future__ import annotations

import os
import socket
import struct
import sys
from collections.abc import Sequence

from farmd.base.findings.catalogue.interfaces import NO_INTERFACE_WITH_ADDRESS
from farmd.base.findings.catalogue.system import INTERFACE_MISNAMED
from farmd.base.lack import may_be_gone
from farmd.base.phrases import suggestion
from farmd.config.farm.values import AttachMode, ClusterConfig
from farmd.host.net.addresses import places
from farmd.host.net.dumps import REQUEST, dump, fields
from farmd.host.net.ethtool import driver_of, has_lro
from farmd.host.net.link_ioctl import number_of
from farmd.host.net.netlink import refusals
from farmd.model.network.interfaces import InterfaceFacts
from farmd.model.network.rules import Address

_GET_LINK, _LINK = 18, struct.Struct("=2xHiI4x")
"""RTM_GETLINK, and of `struct ifinfomsg` the hardware type, the index and the flags."""
_MAC, _NAME, _MTU, _PARENT, _MASTER, _INFO, _PROMISCUITY, _FOREIGN_PARENT = 1, 3, 4, 5, 10, 18, 30, 37
"""IFLA_ADDRESS, IFNAME, MTU, LINK, MASTER, LINKINFO, PROMISCUITY and LINK_NETNSID."""
_KIND, _MASTER_KIND = 1, 4
"""In IFLA_LINKINFO."""
_ETHERNET = 1
_STACKED = ("bond", "vlan", "macvlan")


class KernelLink:
    """An interface, read from the kernel's message. `parent` and `master` are indexes in this namespace, or 0."""

    def __init__(self, data: bytes, start: int, end: int) -> None:
        attributes = fields(data, start + _LINK.size, end)
        info = fields(attributes.get(_INFO, b""))
        hardware, self.index, self.flags = _LINK.unpack_from(data, start)
        self.is_ethernet = hardware == _ETHERNET
        self.name = os.fsdecode(attributes[_NAME].rstrip(b"\0"))
        self.kind = info.get(_KIND, b"").rstrip(b"\0").decode()
        self.mac = attributes.get(_MAC, b"")
        self.mtu = int.from_bytes(attributes[_MTU], sys.byteorder)
        self.parent = (
            0 if _FOREIGN_PARENT in attributes else int.from_bytes(attributes.get(_PARENT, b""), sys.byteorder)
        )
        self.master = int.from_bytes(attributes.get(_MASTER, b""), sys.byteorder)
        self.is_port = info.get(_MASTER_KIND) in (b"bridge\0", b"bond\0")
        self.is_promiscuous = any(attributes[_PROMISCUITY])
        self.has_mac = len(self.mac) == 6 and self.name != "lo"


def kernel_links() -> list[KernelLink]:
    """Return all interfaces, by index. Raises KernelError."""
    with refusals("network interfaces"):
        links = [KernelLink(*message) for message in dump(socket.NETLINK_ROUTE, _GET_LINK, bytes(_LINK.size))]
    return sorted(links, key=lambda link: link.index)


def every() -> tuple[InterfaceFacts, ...]:
    """Return facts about all Ethernet-like interfaces, by index, without loopback and tunnels that have no MAC."""
    links = kernel_links()
    return tuple(
        InterfaceFacts(
            link.name, link.index, link.mac, link.kind, driver_of(link.name), link.mtu, _gets_lro(link, links)
        )
        for link in links
        if link.has_mac
    )


def _gets_lro(link: KernelLink, links: Sequence[KernelLink]) -> bool:
    """Return whether large receive offload joins segments for `link`, on itself or on a card below it in `links`.

    Only cards join segments. The flag of a bond or a VLAN just allows the cards below it to do so.
    """
    if link.kind in _STACKED and (
        below := [other for other in links if link.index == other.master or link.parent == other.index]
    ):
        return any(_gets_lro(other, links) for other in below)
    return has_lro(link.name)


def facts(wanted: Sequence[str] | Sequence[Address]) -> tuple[InterfaceFacts, ...]:
    """Return facts about the interfaces that `wanted` names, or that have its addresses: in order, each once.

    Raises KernelError for a name that does not exist and for an address that no interface has.
    """
    links = {link.name: link for link in every()}
    holders = places()
    chosen = []
    for item in wanted:
        names = (item,) if isinstance(item, str) else holders.get(item, ())
        if link := next((candidate for candidate in links.values() if candidate.name in names), None):
            chosen.append(link)
        elif isinstance(item, str):
            hint = suggestion(item, list(links), f"There are: {', '.join(sorted(links)) or 'none'}.")
            raise INTERFACE_MISNAMED.error(interface=item, suggestion=hint)
        else:
            raise NO_INTERFACE_WITH_ADDRESS.error(address=item)
    return tuple(dict.fromkeys(chosen))


def for_clients(config: ClusterConfig) -> tuple[str, ...]:
    """Return the interfaces that clients come by: those in farm.toml, or the one with this node's first address.

    A bridge or bond stands for its ports, unless farm.toml asks for native mode, which only a port can have. Cheap
    enough for every second. Raises KernelError if no interface has the address.
    """
    with refusals("network interfaces"):
        names = config.interfaces or (_with_address(config.me.addresses[0]),)
        return names if config.attach_mode is AttachMode.NATIVE else tuple(dict.fromkeys(map(top_of, names)))


def top_of(name: str) -> str:
    """Return the bridge or bond that takes the frames of the interface `name`, or else `name` itself.

    Raises OSError if farmd lacks descriptors or memory.
    """
    with may_be_gone():
        if (link := _read_link(name)).is_port:
            return top_of(socket.if_indextoname(link.master))
    return name


def _read_link(name: str) -> KernelLink:
    """Read the interface `name` from the kernel. Raises OSError."""
    (answer,) = dump(socket.NETLINK_ROUTE, _GET_LINK, _LINK.pack(0, number_of(name), 0), REQUEST)
    return KernelLink(*answer)


def _with_address(address: Address) -> str:
    """Return the name of the interface that has `address`, preferably Ethernet. Raises KernelError if none has."""
    for name in places().get(address, ()):
        with may_be_gone():
            if _read_link(name).is_ethernet:
                return name
    return facts([address])[0].name


def present(names: Sequence[str]) -> tuple[InterfaceFacts, ...]:
    """Return facts about those of the interfaces `names` that exist. Raises KernelError if none does."""
    existing = {link.name for link in every()}
    return facts([name for name in names if name in existing] or names)
