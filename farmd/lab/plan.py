# SPDX-License-Identifier: Apache-2.0
"""The plan of a lab: hosts, namespaces, links, addresses. Pure: nothing here touches the machine."""

from __future__ import annotations

import re
from dataclasses import dataclass, field, replace
from enum import StrEnum
from functools import cached_property
from ipaddress import IPv4Address, IPv4Interface, IPv6Address, IPv6Interface, ip_interface
from pathlib import Path

from farmd.base.findings.catalogue.lab import (
    LAB_CLIENT_COUNT,
    LAB_CONTAINERS_UNFIT,
    LAB_DELIVERY_NOT_ROUTED,
    LAB_EDGE_NOT_ALONE,
    LAB_FLOOD_ON_STRICT_SWITCH,
    LAB_NETWORK_COUNT,
    LAB_NODE_COUNT,
    LAB_PLAN_INVALID,
    LAB_ROUTED_WITH_MANAGER,
    LAB_UNKNOWN_DEBIAN,
    NO_SUCH_LAB_HOST,
)
from farmd.base.places import LABS_DIR
from farmd.config.farm.values import AttachMode, Delivery, Profile
from farmd.config.stacks import ENGINES
from farmd.model.network.rules import Address, Affinity

VIP = IPv4Address("10.77.0.100")
VIP6 = IPv6Address("fd77::100")
GATEWAY = IPv4Address("10.77.0.254")
"""Sits on the switch itself; what a node of the `available` profile asks whether it still has a network."""
GATEWAY6 = IPv6Address("fe80::1")
"""The router of a routed lab, on every link."""
VIRTUAL_MAC = bytes.fromhex("02fa00000000")
GROUP_MAC = bytes.fromhex("03fa00000000")
"""The virtual MAC of a lab in delivery `multicast`."""
PORT_BY_ADDRESS = 80
"""Rules with affinity `client-ip`: all of a client's connections go to one node."""
PORT_BY_CONNECTION = 81
"""Rules with affinity `client-ip-port`: each connection is placed on its own."""
SERVICE_PORTS = {PORT_BY_ADDRESS: Affinity.CLIENT_IP, PORT_BY_CONNECTION: Affinity.CLIENT_IP_PORT}
POOL_PORT = 82
POOL_GROUP = "pool"
"""Apart from `PORT_BY_ADDRESS`: a group that keeps sessions does not leave a node that is only slow."""
POOL_TLS_PORT = 443
POOL_TLS_GROUP = "pool-tls"
CROWD_ADDRESSES = tuple(IPv4Address(f"10.77.0.{number}") for number in range(110, 190))
"""No host of a plan has these."""
PROXY_ADDRESSES = (IPv4Address("10.77.0.190"), IPv4Address("10.77.0.191"))
"""Nor these, from which a CDN comes."""
CRAWLER_ADDRESS = IPv4Address("10.77.0.192")
SITE_NAME = "www.shop.test"
"""The name of the reference site."""

FIRST_CLIENT_PORT = 10000
"""Clients' own connections use ports from here on; probes use lower ones, so the two never meet."""
PIN_DIR = Path("/sys/fs/bpf/farmd-lab")

SUITES = {12: "bookworm", 13: "trixie"}
"""The releases of Debian that a server may have."""
COMPOSE_DEBIAN = 13
"""The first release that has Docker Compose 2."""
DEFAULT_DEBIAN = 12

MAX_LAB_NODES = 32
_FIRST_CLIENT_ADDRESS = 201
_CLIENT_ADDRESSES = 50
_BALANCER_ADDRESS = 199
_ROUTER_ADDRESS = 198

Interface = IPv4Interface | IPv6Interface


class HostKind(StrEnum):
    """What a host of the lab is there for."""

    NODE = "node"
    WITNESS = "witness"
    CLIENT = "client"
    BALANCER = "balancer"
    """With delivery external: has the VIPs and HAProxy, and asks the nodes' health URLs."""
    ROUTER = "router"
    """With an edge: the nodes' way to the host `internet`."""


class Routing(StrEnum):
    """Whether hosts share a link, or each has its own to a router, as rented servers have."""

    NONE = "none"
    SUBNETS = "subnets"
    """Each host is in a subnet of its own: node1 is 10.77.11.11/24 and fd77:11::11/64, behind 10.77.11.254."""
    HOSTS = "hosts"
    """Each host has single addresses: node1 is 10.77.0.11/32 and fd77::11/128, and `GATEWAY` is on-link."""


class NetworkManager(StrEnum):
    """What configures a server's network."""

    NETWORKD = "systemd-networkd"
    NETWORK_MANAGER = "NetworkManager"
    IFUPDOWN = "ifupdown"


@dataclass(frozen=True, slots=True)
class Cable:
    """A cable from a host to the switch: `device` is the host's end, `port` the switch's."""

    device: str
    port: str
    bridge: str
    mac: bytes
    addresses: tuple[Interface, ...]
    gateways: tuple[Address, ...] = ()
    """In a routed lab, where its default routes lead."""

    @property
    def mac_text(self) -> str:
        """The host's MAC as people write it."""
        return self.mac.hex(":")


@dataclass(frozen=True, slots=True)
class Host:
    """One namespace with its cables. `number` is the member's number in the farm; clients have their own count."""

    name: str
    kind: HostKind
    number: int
    namespace: str
    links: tuple[Cable, ...]

    @property
    def is_member(self) -> bool:
        """Whether this host runs farmd, as a node or a witness."""
        return self.kind in (HostKind.NODE, HostKind.WITNESS)

    @property
    def addresses(self) -> tuple[Interface, ...]:
        """The host's addresses on the service network."""
        return self.links[0].addresses


@dataclass(frozen=True)
class LabPlan:
    """The shape of a lab. Two plans are equal exactly if they describe the same lab.

    `name`: 1 to 8 lower-case letters and digits, because it is part of every namespace's name. `networks`: 1, or 2
    for a second heartbeat network. `attach_mode` native works in delivery `directed` alone: veth settles what a frame
    is for before native XDP can readdress it. `servers`: every member is a whole Debian with systemd and nginx, and
    farmd is not on it until somebody installs it; `packages` are further ones of Debian's on it. `debian`: the servers'
    releases, given out in turn: (13,) for all, (12, 13) for a mixed cluster. `network_managers`, given out likewise:
    servers run udev and configure their own addresses and default route; without any, the lab sets their addresses.
    `console`: farm-web runs on every member, for commands between nodes and for browsers. `routing`: the switch is a
    router that drops foreign MACs, and floods nothing; a second network is still switched. `balancer`: False leaves
    HAProxy out of delivery `external`, and puts the VIPs on the nodes. `strict_switch`: like a hypervisor's, it
    floods no unknown unicast, and drops every frame that a host sends under a MAC that is not its own. `pool`: nodes
    that are no whole servers also run the application of `farmd.lab.pool`. `balance`: shares follow load.
    `edge`: see `farmd.lab.edge`.
    `containers`: "docker" or "podman", with Compose, on servers with Debian 13.
    """

    name: str = "lab"
    nodes: int = 3
    clients: int = 2
    client_addresses: int = 12
    networks: int = 1
    witness: bool = False
    profile: Profile = Profile.EXCLUSIVE
    timing: str = "default"
    delivery: Delivery = Delivery.FLOOD
    attach_mode: AttachMode = AttachMode.AUTO
    servers: bool = False
    packages: tuple[str, ...] = ()
    console: bool = False
    run_dir: Path = field(default=LABS_DIR)
    pin_dir: Path = field(default=PIN_DIR)
    debian: tuple[int, ...] = (DEFAULT_DEBIAN,)
    network_managers: tuple[NetworkManager, ...] = ()
    routing: Routing = Routing.NONE
    balancer: bool = True
    strict_switch: bool = False
    pool: bool = False
    balance: bool = True
    edge: bool = False
    containers: str = ""

    def __post_init__(self) -> None:
        """Raise FarmError if the plan's name, sizes or combination of options is invalid."""
        if not re.fullmatch(r"[a-z0-9]{1,8}", self.name):
            raise LAB_PLAN_INVALID.error(lab=self.name)
        if not 1 <= self.nodes <= MAX_LAB_NODES:
            raise LAB_NODE_COUNT.error(lab=self.name, nodes=self.nodes, most=MAX_LAB_NODES)
        if self.networks not in (1, 2):
            raise LAB_NETWORK_COUNT.error(lab=self.name, networks=self.networks)
        if self.clients < 1 or not 1 <= self.clients * self.client_addresses <= _CLIENT_ADDRESSES:
            raise LAB_CLIENT_COUNT.error(
                lab=self.name, clients=self.clients, addresses=self.client_addresses, most=_CLIENT_ADDRESSES
            )
        if not self.debian or not set(self.debian) <= set(SUITES):
            known = " or ".join(map(str, SUITES))
            raise LAB_UNKNOWN_DEBIAN.error(lab=self.name, debian=self.debian, known=known)
        if self.containers and not (self.containers in ENGINES and self.servers and min(self.debian) >= COMPOSE_DEBIAN):
            raise LAB_CONTAINERS_UNFIT.error(lab=self.name)
        if self.is_routed and self.delivery is not Delivery.EXTERNAL:
            raise LAB_DELIVERY_NOT_ROUTED.error(lab=self.name, delivery=self.delivery)
        if self.is_routed and self.network_managers:
            raise LAB_ROUTED_WITH_MANAGER.error(lab=self.name)
        if self.edge and (self.is_routed or self.network_managers):
            raise LAB_EDGE_NOT_ALONE.error(lab=self.name)
        if self.strict_switch and self.delivery is Delivery.FLOOD and not self.servers:
            raise LAB_FLOOD_ON_STRICT_SWITCH.error(lab=self.name)

    @property
    def is_routed(self) -> bool:
        """Whether there is a router between any two hosts."""
        return self.routing is not Routing.NONE

    @property
    def directory(self) -> Path:
        """The folder in which the lab keeps its files. It is removed with the lab."""
        return self.run_dir / self.name

    @property
    def pins(self) -> Path:
        """The lab's folder on the bpffs."""
        return self.pin_dir / self.name

    @property
    def switch(self) -> str:
        """The switch's namespace, which in a routed lab is the router's."""
        return self.namespace("sw")

    def namespace(self, short: str) -> str:
        """Return the name of the network namespace for the host abbreviated `short`, such as `n1`."""
        return f"fl-{self.name}-{short}"

    def owns_namespace(self, namespace: str) -> bool:
        """Return whether a namespace of that name belongs to this lab, whatever shape the lab had."""
        return re.fullmatch(rf"fl-{self.name}-(sw|[nwcbri]\d+)", namespace) is not None

    @property
    def bridges(self) -> tuple[str, ...]:
        """The names of the switch's bridges, one for each network. In a routed lab each host's link is a network."""
        return tuple(dict.fromkeys(link.bridge for host in self.hosts for link in host.links))

    @cached_property
    def members(self) -> tuple[Host, ...]:
        """The hosts that run farmd: the nodes by number, then the witness."""
        hosts = [self._host(f"node{n + 1}", f"n{n + 1}", HostKind.NODE, n, (11 + n,)) for n in range(self.nodes)]
        if self.witness:
            hosts.append(self._host("witness", "w1", HostKind.WITNESS, self.nodes, (11 + self.nodes,)))
        return tuple(hosts)

    @property
    def serving(self) -> tuple[Host, ...]:
        """The members that serve VIPs."""
        return tuple(host for host in self.members if host.kind is HostKind.NODE)

    @cached_property
    def client_hosts(self) -> tuple[Host, ...]:
        """The hosts that traffic comes from, each with several addresses."""
        result = []
        for n in range(self.clients):
            first = _FIRST_CLIENT_ADDRESS + n * self.client_addresses
            numbers = tuple(range(first, first + self.client_addresses))
            result.append(self._host(f"client{n + 1}", f"c{n + 1}", HostKind.CLIENT, n, numbers))
        return tuple(result)

    @cached_property
    def balancers(self) -> tuple[Host, ...]:
        """The host with HAProxy in front of the nodes; empty unless the lab has delivery `external` and a balancer."""
        if self.delivery is not Delivery.EXTERNAL or not self.balancer:
            return ()
        return (self._host("balancer", "b1", HostKind.BALANCER, 0, (_BALANCER_ADDRESS,)),)

    @cached_property
    def routers(self) -> tuple[Host, ...]:
        """The router of the edge, if there is one."""
        return (self._host("router", "r1", HostKind.ROUTER, 0, (_ROUTER_ADDRESS,)),) if self.edge else ()

    @cached_property
    def far_hosts(self) -> tuple[Host, ...]:
        """The host `internet` behind the edge's router, or nothing without an edge. It has no cable to the switch."""
        return (Host("internet", HostKind.CLIENT, 0, self.namespace("i1"), ()),) if self.edge else ()

    @property
    def hosts(self) -> tuple[Host, ...]:
        """Every host at the switch: members, then clients, then balancer and router."""
        return (*self.members, *self.client_hosts, *self.balancers, *self.routers)

    def host(self, name: str) -> Host:
        """Return the host called `name`, in full or short (`node1` or `n1`). Raises FarmError if there is none."""
        for host in (*self.hosts, *self.far_hosts):
            if name == host.name or self.namespace(name) == host.namespace:
                return host
        raise NO_SUCH_LAB_HOST.error(host=name, lab=self.name, known=[host.name for host in self.hosts])

    @property
    def virtual_mac(self) -> bytes | None:
        """The MAC that the VIPs resolve to; None in the deliveries without one, such as `directed`."""
        return {Delivery.FLOOD: VIRTUAL_MAC, Delivery.MULTICAST: GROUP_MAC}.get(self.delivery)

    def node_of_mac(self, mac: bytes) -> str | None:
        """Return the name of the host that has `mac`, or None."""
        return next((host.name for host in self.hosts for link in host.links if link.mac == mac), None)

    def debian_of(self, host: Host) -> int:
        """Return the number of the Debian release that the server `host` starts with."""
        return self.debian[host.number % len(self.debian)]

    def network_manager_of(self, host: Host) -> NetworkManager | None:
        """Return the network manager of the server `host`, or None if the lab sets its addresses."""
        return self.network_managers[host.number % len(self.network_managers)] if self.network_managers else None

    def home(self, host: Host) -> Path:
        """Return the folder in which `host` keeps its files."""
        return self.directory / host.name

    def _host(self, name: str, short: str, kind: HostKind, number: int, last: tuple[int, ...]) -> Host:
        """Build the host `name` with its cables, MACs and addresses.

        `short` abbreviates it in the names of its namespace and switch ports, as `n1`. `number` counts from 0, and goes
        into its MACs. `last` has the last number of each of its addresses.
        """
        tag = {HostKind.NODE: 1, HostKind.WITNESS: 2, HostKind.CLIENT: 3, HostKind.BALANCER: 4, HostKind.ROUTER: 5}[
            kind
        ]
        links = []
        # Clients only sit on the service network: the second one carries heartbeats and nothing else.
        for network in range(self.networks if kind in (HostKind.NODE, HostKind.WITNESS) else 1):
            addresses: list[Interface] = [ip_interface(f"10.{77 + network}.0.{n}/24") for n in last]
            if network == 0:
                addresses += [ip_interface(f"fd77::{n}/64") for n in last]
            mac = bytes([0x02, 0xFA, 0, tag, network, number + 1])
            links.append(Cable(f"eth{network}", f"{short}.{network}", f"br{network}", mac, tuple(addresses)))
        if self.is_routed:
            links[0] = self._routed(links[0], short, last)
        return Host(name, kind, number, self.namespace(short), tuple(links))

    def _routed(self, link: Cable, short: str, last: tuple[int, ...]) -> Cable:
        """Return `link` as a routed lab has it: on a bridge of its own, with routed addresses and gateways.

        `short` is the host's abbreviation, which names the bridge. `last` has the last number of each of its addresses.
        """
        if self.routing is Routing.SUBNETS:
            net = last[0]
            texts = [f"10.77.{net}.{n}/24" for n in last] + [f"fd77:{net}::{n}/64" for n in last]
            gateway = IPv4Address(f"10.77.{net}.254")
        else:
            texts, gateway = [str(address.ip) for address in link.addresses], GATEWAY
        addresses = tuple(map(ip_interface, texts))
        return replace(link, bridge=f"to-{short}", addresses=addresses, gateways=(gateway, GATEWAY6))
