# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/lab/test_host.py` shares with other tests."""

from __future__ import annotations

from farmd.lab import netns
from farmd.lab.farm import Farm
from farmd.lab.plan import PORT_BY_CONNECTION, VIP, VIP6
from tests.lab.traffic import curl
from tests.support.lab.delivery import url_of
from tests.support.lab.faults import NODES


def on(farm: Farm, host: str, *argv: str) -> str:
    """What a command on a host printed; it must succeed."""
    done = farm.lab.exec(host, argv)
    assert done.returncode == 0, done
    return done.stdout


def everybody_is_served(farm: Farm) -> bool:
    """30 new connections by IPv4 and IPv6, spread over all nodes."""
    urls = [url_of(vip, PORT_BY_CONNECTION) for vip in (VIP, VIP6) * 15]
    status, said = curl(farm, "client1", *urls, "-m", "1", "--fail-early", "-H", "Connection: close")
    return status == 0 and set(said.split()) == set(NODES)


def has_told(farm: Farm, node: str, kind: str) -> bool:
    return bool(farm.first_event(node, kind, after=0))


def move_to_a_bridge(farm: Farm, node: str) -> None:
    """As for virtual machines. Returns when farmd has followed."""
    host, last = farm.lab.plan.host(node), farm.last_event(node)
    commands = ["link add br1 up type bridge", "address flush dev eth0", "link set eth0 master br1"]
    commands += [f"address add {one} dev br1{' nodad' * (one.version == 6)}" for one in host.addresses]
    netns.ip_batch(host.namespace, "\n".join(commands) + "\n")
    farm.wait("farmd has followed", lambda: bool(farm.first_event(node, "filter.attached", after=last)), seconds=60)


FORGE = """
import socket, sys
wire = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
wire.bind(("eth0", 0))
wire.send(b"\\xff" * 6 + bytes.fromhex(sys.argv[1]) + b"\\x88\\xb5" + bytes(46))
"""

ANNOUNCE = """
import socket, sys
from ipaddress import ip_address
from farmd.host.frames.neighbour import announcement
wire = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
wire.bind(("eth0", 0))
vip = ip_address(sys.argv[2])
wire.send(announcement(bytes.fromhex(sys.argv[1]), vip))
"""
