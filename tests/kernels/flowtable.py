# SPDX-License-Identifier: Apache-2.0
"""Connections in a real flowtable. Not every kernel has flowtables, so `make kernels` runs this under Debian's."""

from __future__ import annotations

import socket
import subprocess
import time
from collections.abc import Callable
from ipaddress import ip_address
from pathlib import Path

import pytest

from farmd.host.net import conntrack
from farmd.model.network.rules import ClientConnection
from tests.unit.namespaces import Namespace

pytestmark = pytest.mark.root

VIP, CLIENT, CONTAINER = "10.1.0.100", "10.1.0.2", "10.2.0.2"
RULES = f"""table inet t {{
    flowtable fast {{ hook ingress priority 0; devices = {{ outer, inner }}; }}
    chain to_container {{ type nat hook prerouting priority -100; tcp dport 80 dnat ip to {CONTAINER}:9080; }}
    chain through {{ type filter hook forward priority 0; meta l4proto tcp flow add @fast; }}
}}"""


def soon(is_so: Callable[[], bool]) -> bool:
    deadline = time.monotonic() + 20
    while not is_so():
        if time.monotonic() > deadline:
            return False
        time.sleep(0.1)
    return True


def test_a_connection_in_a_flowtable_counts_until_it_is_closed() -> None:
    with Namespace() as client, Namespace() as node, Namespace() as container:
        for other, name, own, its in ((client, "outer", VIP, CLIENT), (container, "inner", "10.2.0.1", CONTAINER)):
            node.wire(name, other, "eth0")
            node.ip(f"address add {own}/24 dev {name}")
            other.ip(f"address add {its}/24 dev eth0")
            other.ip(f"route add default via {own}")
        node.run(Path("/proc/sys/net/ipv4/ip_forward").write_text, "1")
        node.run(subprocess.run, ["nft", "-f", "-"], input=RULES, text=True, check=True)

        def counted() -> dict[ClientConnection, bool]:
            return node.run(conntrack.passed_on, [ip_address(VIP)])

        with (
            container.run(socket.create_server, (CONTAINER, 9080)) as server,
            client.run(socket.create_connection, (VIP, 80), 20) as asking,
            server.accept()[0] as answering,
        ):
            for sender, receiver in ((asking, answering), (answering, asking)):
                sender.sendall(b"?")
                assert receiver.recv(1) == b"?"
            assert "[OFFLOAD]" in node.run(Path("/proc/thread-self/net/nf_conntrack").read_text)
            connection = ClientConnection(ip_address(CLIENT), asking.getsockname()[1], ip_address(VIP), 80)
            assert counted() == {connection: False}
        assert soon(lambda: not counted()), node.run(Path("/proc/thread-self/net/nf_conntrack").read_text)
