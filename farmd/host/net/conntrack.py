# SPDX-License-Identifier: Apache-2.0
"""Lists TCP connections to VIPs that NAT passes on to another address or port (`docker run -p`, nft `redirect`).

No socket of this host has the VIP then. Connections of IPVS are seen only with net.ipv4.vs.conntrack = 1, and only if
some firewall rule has switched the tracking on.
"""

from __future__ import annotations

import errno
import socket
from collections.abc import Collection, Iterator
from ipaddress import ip_address
from pathlib import Path

from farmd.base.errors import reason
from farmd.base.findings.catalogue.system import NAT_CONNECTIONS_NOT_LISTED
from farmd.base.lack import may_be_gone
from farmd.base.net import sysctl
from farmd.host.net.dumps import REQUEST, attribute, change, dump, fields
from farmd.model.network.rules import Address, ClientConnection

_NETLINK_NETFILTER = 12
_GET = 1 << 8 | 1
"""NFNL_SUBSYS_CTNETLINK, IPCTNL_MSG_CT_GET."""
_DELETE = 1 << 8 | 2
_NFGENMSG_BYTES = 4
_NESTED = 1 << 15
_ORIGINAL, _REPLY = 1, 2
"""CTA_TUPLE_ORIG, CTA_TUPLE_REPLY."""
_STATE, _TCP_STATE, _OPEN = 4, 1, frozenset((b"\2", b"\3", b"\4", b"\5", b"\6"))
"""CTA_PROTOINFO, in it CTA_PROTOINFO_TCP_STATE, and its values from the first answer until both sides have closed."""
_HALF_OPEN, _ESTABLISHED = b"\2", b"\3"
_ALL_STATES = frozenset(bytes([state]) for state in range(10))
_STATUS, _STATUS_MASK, _DST_NAT = 3, 26, (1 << 5).to_bytes(4, "big")
"""CTA_STATUS, CTA_STATUS_MASK, IPS_DST_NAT."""
_OFFLOADED = 1 << 14
"""IPS_OFFLOAD: an nftables flowtable has taken the connection over."""
_IPVS_TRACKS = Path("/proc/sys/net/ipv4/vs/conntrack")
_ADDRESSES, _TRANSPORT = 1, 2
"""CTA_TUPLE_IP, CTA_TUPLE_PROTO."""
_FROM, _TO = (1, 3), (2, 4)
"""Sender's and receiver's address, of IPv4 and IPv6."""
_NUMBER, _FROM_PORT, _TO_PORT = 1, 2, 3
_TCP = bytes([socket.IPPROTO_TCP])
_WITHOUT = {errno.EINVAL, errno.EOPNOTSUPP, errno.EPROTONOSUPPORT, errno.ENOENT}
"""The errors of a kernel that does not track connections."""

_Fields = dict[int, bytes]


def passed_on(vips: Collection[Address]) -> dict[ClientConnection, bool]:
    """Map each open TCP connection to `vips` that NAT passes on to whether it is only half-open.

    Raises KernelError.
    """
    return {connection: state == _HALF_OPEN for connection, state in _entries(vips, _OPEN)}


def all_passed_on(vips: Collection[Address]) -> dict[ClientConnection, bool]:
    """Map each TCP connection to `vips` that NAT passes on, even unanswered or just closed, to whether it is open."""
    return {connection: state in _OPEN for connection, state in _entries(vips, _ALL_STATES)}


def _entries(vips: Collection[Address], states: frozenset[bytes]) -> list[tuple[ClientConnection, bytes | None]]:
    """Return the NAT-forwarded connections to `vips` that are in one of the TCP `states`, each with its state.

    The list is empty if the kernel does not track connections. Raises KernelError.
    """
    if sysctl.read("netfilter/nf_conntrack_count") == 0:
        return []  # The kernel would walk its whole table all the same, which takes milliseconds.
    try:
        return list(_read({vip.packed for vip in vips}, states))
    except OSError as error:
        if error.errno in _WITHOUT:
            return []
        raise NAT_CONNECTIONS_NOT_LISTED.error(cause=reason(error)) from error


def forget(connection: ClientConnection) -> None:
    """Delete the kernel's tracking entry of `connection`, if it has one."""
    with may_be_gone():
        change(_NETLINK_NETFILTER, _DELETE, _connection_request(connection))


def forget_all() -> None:
    """Delete all connection tracking entries of this network namespace, as a boot does."""
    with may_be_gone():
        change(_NETLINK_NETFILTER, _DELETE, bytes(_NFGENMSG_BYTES))


def forget_if_begun_here(connection: ClientConnection) -> bool:
    """Delete the tracking entry of `connection` if it has the VIP as the side that began the connection.

    Returns whether that was so. Raises OSError.
    """
    outward = ClientConnection(connection.vip, connection.vip_port, connection.client, connection.client_port)
    with may_be_gone():  # The kernel finds an entry by either direction.
        for data, start, end in dump(_NETLINK_NETFILTER, _GET, _connection_request(outward), REQUEST):
            addresses, ports = _tuple(fields(data, start + _NFGENMSG_BYTES, end)[_ORIGINAL])
            if (_first(addresses, _FROM), ports[_FROM_PORT]) == (
                connection.vip.packed,
                connection.vip_port.to_bytes(2, "big"),
            ):
                forget(outward)
                return True
    return False


def _connection_request(connection: ClientConnection) -> bytes:
    version6 = connection.vip.version == 6
    addresses = attribute(_FROM[version6], connection.client.packed) + attribute(_TO[version6], connection.vip.packed)
    ports = ((_FROM_PORT, connection.client_port), (_TO_PORT, connection.vip_port))
    transport = attribute(_NUMBER, _TCP) + b"".join(attribute(kind, port.to_bytes(2, "big")) for kind, port in ports)
    ends = attribute(_NESTED | _ADDRESSES, addresses) + attribute(_NESTED | _TRANSPORT, transport)
    family = bytes([socket.AF_INET6 if version6 else socket.AF_INET]).ljust(_NFGENMSG_BYTES, b"\0")
    return family + attribute(_NESTED | _ORIGINAL, ends)


def ipvs_untracked() -> bool:
    """Return whether IPVS has services on this host whose connections `passed_on` cannot see."""
    try:
        tracked = _IPVS_TRACKS.read_text().strip()
        services = Path("/proc/net/ip_vs").read_text()
        # The setting alone tracks nothing. Once a rule asks for tracking, even the farm's heartbeats have entries.
        entries = Path("/proc/sys/net/netfilter/nf_conntrack_count").read_text().strip()
    except OSError:
        return False  # IPVS is not loaded.
    return "0" in (tracked, entries) and any(line.startswith(("TCP", "UDP")) for line in services.splitlines())


def _dump_request() -> bytes:
    """Return the body of a dump request for only the entries whose destination NAT has changed.

    A flood can fill the table with other entries.

    A kernel that does not know the mask sends all entries. IPVS does not mark its entries, so then we ask for all.
    """
    everything = bytes(_NFGENMSG_BYTES)
    if _IPVS_TRACKS.exists() and _IPVS_TRACKS.read_text().strip() != "0":
        return everything
    return everything + attribute(_STATUS, _DST_NAT) + attribute(_STATUS_MASK, _DST_NAT)


def _read(vips: set[bytes], states: frozenset[bytes]) -> Iterator[tuple[ClientConnection, bytes | None]]:
    """Yield each tracked TCP connection to the packed `vips` that NAT redirects and is in `states`, with its state."""
    tcp = attribute(_NUMBER, _TCP)
    for data, start, end in dump(_NETLINK_NETFILTER, _GET, _dump_request()):
        if data.find(tcp, start, end) < 0 or all(data.find(vip, start, end) < 0 for vip in vips):
            continue  # Searching takes a fraction of the time that parsing does.
        entry = fields(data, start + _NFGENMSG_BYTES, end)
        if _ORIGINAL not in entry or _REPLY not in entry:
            continue
        asked, ports = _tuple(entry[_ORIGINAL])
        vip = _first(asked, _TO)
        if vip not in vips or ports.get(_NUMBER) != _TCP or (state := _state(entry)) not in states:
            continue
        answering, its_ports = _tuple(entry[_REPLY])
        if (_first(answering, _FROM), its_ports[_FROM_PORT]) != (vip, ports[_TO_PORT]):
            client_port, port = (int.from_bytes(ports[kind], "big") for kind in (_FROM_PORT, _TO_PORT))
            client = ip_address(_first(asked, _FROM))
            yield ClientConnection(client, client_port, ip_address(vip), port), state


def _state(entry: _Fields) -> bytes | None:
    """Return the TCP state of a tracking `entry`, or None if it has none. Entries outlive their connections."""
    if _STATE not in entry:  # A flowtable takes only established connections, and gives them back at a FIN or reset.
        status = int.from_bytes(entry.get(_STATUS, b""), "big")
        return _ESTABLISHED if status & _OFFLOADED else None
    tcp, *_ = fields(entry[_STATE]).values()
    return fields(tcp).get(_TCP_STATE)


def _tuple(data: bytes) -> tuple[_Fields, _Fields]:
    """Parse a conntrack tuple, which describes one direction, into its address and its transport attributes."""
    parts = fields(data)
    return fields(parts.get(_ADDRESSES, b"")), fields(parts.get(_TRANSPORT, b""))


def _first(addresses: _Fields, kinds: tuple[int, int]) -> bytes:
    """Return the value of the first of the two attribute `kinds`, IPv4 and IPv6, that `addresses` has; else b""."""
    return addresses.get(kinds[0]) or addresses.get(kinds[1], b"")
