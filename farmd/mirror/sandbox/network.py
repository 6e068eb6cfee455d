# SPDX-License-Identifier: Apache-2.0
"""The sandbox's network: it has this server's interface names and addresses, and leads nowhere."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from farmd.base import libc, programs

_CLONE_NEWNET = 0x40000000
_BIND_SETTINGS = (
    *("ipv4/ip_nonlocal_bind", "ipv4/ip_unprivileged_port_start"),
    *("ipv6/ip_nonlocal_bind", "ipv6/bindv6only"),
)
_IN_VAIN = ("Ip:OutNoRoutes", "Tcp:AttemptFails", "Udp:NoPorts", "Ip6OutNoRoutes", "Udp6NoPorts")
"""The kernel's counters of packets and connections that have reached nobody."""


def enter(*, with_addresses: bool) -> None:
    """Move this process into a new network namespace that leads nowhere. Raises OSError.

    With `with_addresses`, the namespace gets the server's interface names and addresses.
    """
    links = json.loads(programs.run(["ip", "-json", "address"]).checked()) if with_addresses else []
    files = (Path("/proc/sys/net", name) for name in _BIND_SETTINGS)
    settings = {file: file.read_text() for file in files if file.exists()}
    libc.call("unshare", _CLONE_NEWNET)
    for file, value in settings.items():
        file.write_text(value)
    commands = ["link set lo up", *(line for link in links for line in _stand_in(link))]
    programs.run(["ip", "-batch", "-"], stdin="\n".join([*commands, ""]).encode()).checked()


def _stand_in(link: dict[str, Any]) -> Iterator[str]:
    """Yield `ip -batch` commands that make an interface with the name and addresses of `link`, which leads nowhere.

    `link` is one entry of `ip -json address`.
    """
    name = link["ifname"]
    addresses = [address for address in link.get("addr_info", ()) if address["scope"] != "link"]
    if addresses and name != "lo":
        peer = f"nowhere{link['ifindex']}"
        yield f"link add name {name} up type veth peer name {peer}"
        yield f"link set {peer} up"
    for address in addresses:
        at_once = " nodad" if address["family"] == "inet6" else ""
        yield f"address replace {address['local']}/{address['prefixlen']} dev {name}{at_once}"


def has_called_in_vain() -> bool:
    """Return whether a program in the sandbox has tried to reach another host, or a closed local port."""
    return any(calls_in_vain())


def calls_in_vain() -> list[int]:
    """Return numbers of which one grows with each such try."""
    rows = [line.split() for line in Path("/proc/net/snmp").read_text().splitlines()]
    counters = {
        names[0] + name: value
        for names, values in zip(rows[::2], rows[1::2], strict=True)
        for name, value in zip(names, values, strict=True)
    }
    if (ipv6 := Path("/proc/net/snmp6")).exists():
        counters |= dict(line.split() for line in ipv6.read_text().splitlines())
    neighbours = programs.run(["ip", "neighbour"]).output.splitlines()
    return [len(neighbours), *(int(counters.get(name, 0)) for name in _IN_VAIN)]
