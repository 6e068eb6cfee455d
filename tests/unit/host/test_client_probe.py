# SPDX-License-Identifier: Apache-2.0
"""Probes against a real kernel: what each kind of service and firewall looks like, and that no service sees them."""

import asyncio
import socket
from contextlib import ExitStack
from ipaddress import ip_address

import pytest

from farmd.base.net import sysctl
from farmd.host.frames.client_probe import ClientProbe, Outcome, ask
from farmd.host.vips.early_bind import end_early_bind
from farmd.host.vips.probe_rules import ProbeRules
from farmd.model.network.rules import ClientConnection, Protocol
from tests.unit.namespaces import Namespace

pytestmark = pytest.mark.root
MAC, PORTS = "02:00:00:00:00:02", range(0xFF00, 0x10000)
FIREWALL = "chain one { type filter hook input priority 0; th dport 82 drop; tcp dport 83 reject; }"


@pytest.mark.parametrize(("net", "length"), [("192.0.2.", "24"), ("2001:db8::", "64 nodad")])
def test_what_probes_find(net: str, length: str) -> None:
    peer_at, vip = ip_address(f"{net}1"), ip_address(f"{net}100")
    family = socket.AF_INET if vip.version == 4 else socket.AF_INET6
    services = [(Protocol.TCP, port) for port in (80, 81, 82, 83)] + [(Protocol.UDP, port) for port in (53, 514, 82)]
    probes = [
        ClientProbe(kind, ClientConnection(peer_at, PORTS[n], vip, port)) for n, (kind, port) in enumerate(services)
    ]
    rules = ProbeRules(PORTS, ["eth0"], has_udp=True)
    with Namespace() as peer, Namespace() as node, ExitStack() as sockets:
        peer.wire("eth0", node, "eth0")
        node.ip(f"link set eth0 address {MAC}")
        peer.ip(f"address add {peer_at}/{length} dev eth0")
        node.ip(f"address add {net}2/{length} dev eth0")
        node.ip(f"neighbour add {peer_at} lladdr {peer.ip('-br link show eth0').split()[2]} dev eth0")
        for host in (peer, node):
            host.ip(f"address add {vip} dev lo {'nodad' if vip.version == 6 else 'scope host'}")
            host.run(sysctl.write, "ipv4/conf/all/log_martians", 1)
            host.run(asyncio.run, ProbeRules(PORTS, ["eth0"], has_udp=False).prepare())
        node.shell(f"nft table inet test {{ {FIREWALL}; }}")
        web = sockets.enter_context(node.run(socket.create_server, (str(vip), 80), family=family))
        dns, log = (sockets.enter_context(node.run(socket.socket, family, socket.SOCK_DGRAM)) for _ in range(2))
        dns.bind(("", 53))  # So the kernel takes the interface's address as the source of answers.
        log.bind(("", 514))
        node.run(asyncio.run, rules.prepare())

        async def probe() -> list[Outcome]:
            asyncio.get_running_loop().add_reader(dns, lambda: dns.sendto(*dns.recvfrom(512)))
            return await ask(probes, "eth0", bytes.fromhex(MAC.replace(":", "")), 0.3)

        found = peer.run(asyncio.run, probe())

        assert found == ["answered", "reset", "silent", "refused", "wrong-source", "silent", "silent"]
        assert node.run(asyncio.run, rules.arrived()) == {PORTS[5]}
        assert "SYN-RECV" not in node.shell("ss -Htna")
        for quiet, take in ((web, web.accept), (log, lambda: log.recv(1))):
            quiet.setblocking(False)
            with pytest.raises(BlockingIOError):
                take()
        node.run(asyncio.run, rules.prepare())
        assert node.run(asyncio.run, rules.arrived()) == set()


def test_only_the_early_bind_that_farmd_has_allowed_is_taken_back(tmp_path) -> None:
    settings = ["ipv4/ip_nonlocal_bind", "ipv6/ip_nonlocal_bind"]
    (tmp_path / "early-bind-ipv4").touch()
    with Namespace() as host:
        for setting in settings:
            host.run(sysctl.write, setting, 1)
        host.run(end_early_bind, tmp_path)

        assert [host.run(sysctl.read, setting) for setting in settings] == [0, 1]
