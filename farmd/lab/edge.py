# SPDX-License-Identifier: Apache-2.0
"""The lab's edge: the host `router`, and behind it the host `internet` with many clients on slow lines.

The router tracks connections, drops invalid packets, and keeps ARP entries for four hours. Not every kernel has netem,
so a process carries the packets between two tun devices. A client's address chooses its line.
"""

from __future__ import annotations

import fcntl
import heapq
import itertools
import os
import random
import select
import struct
import sys
import time
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import ip_network

from farmd.base.files.handles import scoped
from farmd.lab import netns, render
from farmd.lab.plan import LabPlan
from farmd.model.network.rules import Address

_NETWORKS = {4: ip_network("10.79.0.0/16"), 6: ip_network("fd79::/64")}
_DEVICE = "wan"
_TUNSETIFF = 0x400454CA
_TUN_WITHOUT_HEADER = 0x1001
_LINE_BYTES = {4: (14, 18), 6: (22, 38)}
"""By IP version, where a packet has the last but one byte of its source, and of its destination."""
_MOST_WAITING = 10_000
_NEIGHBOUR_S = 4 * 3600
_ROUTER_SYSCTLS = {
    "net/ipv4/ip_forward": "1",
    "net/ipv6/conf/all/forwarding": "1",
    "net/ipv4/neigh/eth0/base_reachable_time_ms": str(1000 * _NEIGHBOUR_S),
    "net/ipv6/neigh/eth0/base_reachable_time_ms": str(1000 * _NEIGHBOUR_S),
    # Linux would probe an entry that it has from an announcement, five seconds after its first use.
    "net/ipv4/neigh/eth0/delay_first_probe_time": str(_NEIGHBOUR_S),
    "net/ipv6/neigh/eth0/delay_first_probe_time": str(_NEIGHBOUR_S),
}
_FIREWALL = """table inet edge {
    chain forward { type filter hook forward priority 0; ct state invalid counter drop; }
}
"""


@dataclass(frozen=True, slots=True)
class ClientLine:
    """The way between the router and the clients in 10.79.`number`.0/24 and fd79::`number`00/120."""

    number: int
    round_trip_s: float
    loss: float
    """In each direction."""

    def address(self, client: int, version: int = 4) -> Address:
        """Return the address of the line's client number `client`. There are 250 clients; higher
        numbers wrap around.
        """
        return _NETWORKS[version][256 * self.number + 1 + client % 250]


DSL = ClientLine(0, 0.025, 0.001)
MOBILE = ClientLine(1, 0.07, 0.005)
DISTANT = ClientLine(2, 0.28, 0.0)
POOR = ClientLine(3, 0.4, 0.03)
_LINES = (DSL, MOBILE, DISTANT, POOR)


def build(plan: LabPlan) -> None:
    """Connect the hosts `router` and `internet` of the lab `plan`, for clients on slow lines. Raises KernelError.

    This creates the namespace of `internet`, sets routes and the router's firewall, and starts the process that delays
    and drops packets. The lab's other hosts must already be at the switch.
    """
    (router,), (internet,) = plan.routers, plan.far_hosts
    netns.tool(["ip", "netns", "add", internet.namespace], subject=internet.namespace)
    netns.write_sysctls(internet.namespace, render.sysctls(internet) | {"net/ipv6/ip_nonlocal_bind": "1"})
    netns.write_sysctls(router.namespace, _ROUTER_SYSCTLS)
    netns.nft(router.namespace, _FIREWALL)

    at_router = at_internet = f"link set lo up\ntuntap add {_DEVICE} mode tun\nlink set {_DEVICE} up txqueuelen 5000\n"
    at_servers = ""
    for gateway in router.addresses:
        clients = _NETWORKS[gateway.version]
        at_router += f"route add {clients} dev {_DEVICE}\n"
        at_internet += f"addr add {DSL.address(0, gateway.version)} dev {_DEVICE}\n"
        at_internet += f"route add local {clients} dev lo\nroute add {gateway.network} dev {_DEVICE}\n"
        at_servers += f"route add default via {gateway.ip}\n"
    netns.ip_batch(router.namespace, at_router)
    netns.ip_batch(internet.namespace, at_internet)
    for host in (*plan.members, *plan.balancers):
        netns.ip_batch(host.namespace, at_servers)

    with (
        scoped(netns.in_namespace(router.namespace, _open_device)) as router_fd,
        scoped(netns.in_namespace(internet.namespace, _open_device)) as internet_fd,
    ):
        argv = [sys.executable, "-P", "-m", "farmd.lab.edge", str(router_fd), str(internet_fd)]
        netns.start_detached(router.namespace, argv, log=plan.directory / "edge.log", pass_fds=(router_fd, internet_fd))


def _open_device() -> int:
    """Attach to the tun device `wan` of the calling thread's namespace, and return its descriptor."""
    fd = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(fd, _TUNSETIFF, struct.pack("16sH22x", _DEVICE.encode(), _TUN_WITHOUT_HEADER))
    return fd


def _carry(router_fd: int, internet_fd: int) -> None:
    """Pass packets between the two tun devices forever, with the delay and loss of each client's line."""
    waiting: list[tuple[float, int, int, bytes]] = []
    order = itertools.count()
    while True:
        while waiting and waiting[0][0] <= time.monotonic():
            _, _, target_fd, packet = heapq.heappop(waiting)
            with suppress(OSError):  # The device is down.
                os.write(target_fd, packet)
        wait_s = max(0.0, waiting[0][0] - time.monotonic()) if waiting else None
        for source_fd in select.select([router_fd, internet_fd], [], [], wait_s)[0]:
            packet = os.read(source_fd, 1 << 16)
            source_at, destination_at = _LINE_BYTES[packet[0] >> 4]
            client_at, target_fd = (source_at, router_fd) if source_fd == internet_fd else (destination_at, internet_fd)
            line = _LINES[packet[client_at] % len(_LINES)]
            if random.random() >= line.loss and len(waiting) < _MOST_WAITING:
                heapq.heappush(waiting, (time.monotonic() + line.round_trip_s / 2, next(order), target_fd, packet))


if __name__ == "__main__":
    _carry(int(sys.argv[1]), int(sys.argv[2]))
