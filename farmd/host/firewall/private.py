# SPDX-License-Identifier: Apache-2.0
"""The nftables table that keeps strangers from private ports, whether or not this server has a firewall.

A drop in one table is final, whatever another accepts. The rules come before a container engine's address translation,
which would lead a client past an input chain. They need no connection tracking.
"""

from __future__ import annotations

import re
import socket
import struct
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass

from farmd.base import programs
from farmd.config import stacks
from farmd.config.farm.values import FarmConfig
from farmd.config.module.reach import ModulePort, ports_of
from farmd.config.module.values import ModuleConfig
from farmd.model.cluster.nodes import Role
from farmd.model.network.rules import Protocol

_NAME = "farmd-private"
TABLE = f"inet {_NAME}"
_NFT_S = 10.0
_OWN_INTERFACES = ("lo", f"{stacks.BRIDGE_PREFIX}*", "docker0", "podman*", "cni-podman*")
"""A container on another node comes with that node's address. One on this node must not fare worse."""
_DOCKER_BRIDGE = re.compile("br-[0-9a-f]{12}")
"""No pattern of nftables tells these from a bridge such as `br-ex`, which leads to clients."""
_FIRST_EPHEMERAL = 32768
_NETLINK_NETFILTER, _NFTABLES_GROUP = 12, 1 << 6
_DELETE_TABLE = 0x0A02
_HEADER = struct.Struct("=IH10x")
"""The length and the type of a netlink message."""


@dataclass(frozen=True, slots=True)
class PortGuard:
    """Ports of `module` that take only the nodes and the networks `allow_from`."""

    module: str
    protocol: Protocol
    first: int
    last: int
    allow_from: tuple[str, ...] = ()
    only_at: tuple[str, ...] = ()
    """The addresses at which the ports are guarded; none for all of this host."""
    not_at: tuple[str, ...] = ()
    """The VIPs at which another service has the same port."""
    is_opened_by_farmd: bool = False
    """Without farmd nothing would listen there for the network, so the guard lasts as long as the listener."""


def guards_of(config: FarmConfig) -> list[PortGuard]:
    """Return the guards for the private ports of the modules that may run on this node."""
    guards = []
    for module in config.modules if config.me.role is Role.NODE else ():
        if module.is_on(config.me.name):
            guards += [_guard(config, module, port) for port in ports_of(module) if port.is_private]
    return guards


def _guard(config: FarmConfig, module: ModuleConfig, port: ModulePort) -> PortGuard:
    # At a node's own addresses, a range could take in ssh. A stack publishes its private ports only at its VIPs.
    is_between_stacks = module.compose is not None and port.ports[0] in module.compose.private_ports
    is_only_at_vips = len(port.ports) > 1 or (is_between_stacks and not port.is_inner)
    same_port = (rule for rule in config.service_rules if (rule.protocol, rule.ports) == (port.protocol, port.ports))
    others = [str(rule.vip) for rule in same_port if config.groups[rule.group].name != module.name]
    return PortGuard(
        module.name,
        port.protocol,
        port.ports[0],
        port.ports[-1],
        module.allow_from or (),
        only_at=tuple(map(str, module.vips)) if is_only_at_vips else (),
        not_at=tuple(others),
        is_opened_by_farmd=port.is_inner or module.pair is not None,
    )


def table_text(guards: Sequence[PortGuard], nodes: Collection[str], interfaces: Iterable[str] = ()) -> str:
    """Return the nft commands that replace the table's rules in one step. Without `guards`, they remove the table.

    `nodes` are the addresses of all nodes, and `interfaces` the names of this host's interfaces.
    """
    if not guards:
        return f"add table {TABLE}\ndelete table {TABLE}\n"
    own_interfaces = [*_OWN_INTERFACES, *filter(_DOCKER_BRIDGE.fullmatch, interfaces)]
    rules = [f'iifname "{name}" accept' for name in own_interfaces]
    for family in ("ip", "ip6"):
        if addresses := _set_text(family, nodes):
            rules.append(f"{family} saddr {addresses} accept")
    drops = [rule for guard in guards for rule in _drop_rules(guard)]
    # Most packets are for other ports, and should cost little.
    jumps = dict.fromkeys(f"{guard.protocol} dport {_ports_text(guard)} jump strangers" for guard in guards)
    return "\n".join(
        [
            f"add table {TABLE}",
            f"flush table {TABLE}",  # Not deleted, so that `is_deletion` sees only what other programs do.
            f"table {TABLE} {{",
            "chain strangers {",
            *rules,
            *drops,
            "}",
            "chain private {",
            "type filter hook prerouting priority raw;",
            *jumps,
            "}",
            "}\n",
        ]
    )


def _drop_rules(guard: PortGuard) -> Iterator[str]:
    """Yield a rule for each IP version that drops the packets of those clients whom `guard` does not allow."""
    for family, version in (("ip", "ipv4"), ("ip6", "ipv6")):
        matches = [f"meta nfproto {version}", f"{guard.protocol} dport {_ports_text(guard)}"]
        if guard.protocol is Protocol.TCP and guard.last >= _FIRST_EPHEMERAL:
            matches.append("tcp flags & (syn | ack) == syn")  # This host's own connections may have such a port.
        if allowed := _set_text(family, guard.allow_from):
            matches.append(f"{family} saddr != {allowed}")
        if others := _set_text(family, guard.not_at):
            matches.append(f"{family} daddr != {others}")
        if not guard.only_at:
            yield " ".join([*matches, "fib daddr type local drop"])
        elif addresses := _set_text(family, guard.only_at):
            yield " ".join([*matches, f"{family} daddr {addresses} drop"])


def _ports_text(guard: PortGuard) -> str:
    return str(guard.first) if guard.first == guard.last else f"{guard.first}-{guard.last}"


def _set_text(family: str, networks: Iterable[str]) -> str:
    members = sorted({network for network in networks if (":" in network) == (family == "ip6")})
    return f"{{ {', '.join(members)} }}" if members else ""


def write(text: str) -> None:
    """Run the nft commands `text` as one transaction. Blocks, and raises OSError."""
    programs.run(["nft", "--file", "-"], _NFT_S, stdin=text.encode()).checked()


def open_news() -> socket.socket:
    """Return a non-blocking socket on which the kernel reports each change of nftables. Raises OSError."""
    news = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_NONBLOCK, _NETLINK_NETFILTER)
    try:
        news.bind((0, _NFTABLES_GROUP))
    except OSError:
        news.close()
        raise
    return news


def is_deletion(messages: bytes) -> bool:
    """Return whether the netlink `messages` from `open_news` say that the table is gone, as after `flush ruleset`."""
    start = 0
    while start + _HEADER.size <= len(messages):
        length, kind = _HEADER.unpack_from(messages, start)
        if kind == _DELETE_TABLE and f"{_NAME}\0".encode() in messages[start : start + length]:
            return True
        start += max(_HEADER.size, length + -length % 4)
    return False
