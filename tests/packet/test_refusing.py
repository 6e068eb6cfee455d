# SPDX-License-Identifier: Apache-2.0
"""Blocks and limits at both hooks, judged by real sockets, and by made-up segments for what only a forger sends."""

import itertools
import random
import socket
import struct
import time
from contextlib import ExitStack
from dataclasses import replace
from ipaddress import ip_address, ip_network

import pytest
from scapy.layers.inet import ICMP, IP, TCP, UDP, IPOption_NOP
from scapy.layers.inet6 import IPv6, IPv6ExtHdrDestOpt
from scapy.layers.l2 import Ether

from farmd.cluster.filter._libbpf import lib
from farmd.cluster.filter.kernel import Program
from farmd.cluster.filter.lists import KernelBlocks
from farmd.cluster.filter.reasons import VERDICTS
from farmd.config.farm.values import AttachMode
from farmd.daemon.network.clients import limit_refusals
from farmd.model.network.networks import pack_network
from farmd.model.refusals import ConnectionLimits
from tests.packet.rig import CLIENT4, CLIENT6, CLIENT_MAC, NODE4, NODE_MAC, VIP4, VIP6, Rig, expect
from tests.support.readable import readable

pytestmark = pytest.mark.root

PATIENCE_S = 60
PORTS = itertools.count(2000)


def frame(client, transport=None, *, detour=False, to=None):
    if ":" in client:
        header = IPv6(src=client, dst=VIP6) / IPv6ExtHdrDestOpt() if detour else IPv6(src=client, dst=VIP6)
    else:
        header = IP(src=client, dst=to or VIP4, options=[IPOption_NOP()] * 4 * detour)
    return bytes(Ether(dst=NODE_MAC, src=CLIENT_MAC) / header / (transport or TCP(dport=80)))


def packed(*texts):
    return set(map(pack_network, texts))


def block(rig, *networks, nodes=()):
    KernelBlocks(rig.pin_dir).follow(packed(*networks), set(), packed(*nodes))


def limit(rig, **limits):
    """Returns a function that reads what the limit has counted."""
    both = tuple((rule, ConnectionLimits(**limits)) for rule in ("web", "web6"))
    rig.configure(client_limits=both)
    return lambda: rig.filter.limits.read(replace(rig.config, client_limits=both).limited_rules)


@pytest.fixture
def rig(rig):
    block(rig)
    return rig


def test_a_block_drops_all_protocols_for_a_vip_and_nothing_else(rig, detour):
    block(rig, CLIENT4, "fd77::/64", "::/8")

    expect(rig, frame(CLIENT4, detour=detour), "drop-blocked", 1)
    expect(rig, frame(CLIENT6, TCP(dport=80, flags="A"), detour=detour), "drop-blocked", 2)
    expect(rig, frame(CLIENT4, UDP(dport=53) / bytes(20), detour=detour), "drop-blocked", 5)
    expect(rig, frame(CLIENT4, ICMP()), "drop-blocked")
    expect(rig, frame(CLIENT4, to=NODE4), None)
    expect(rig, frame("10.77.0.202", detour=detour), "accept-own", 1)
    rig.state("own+fresh")
    expect(rig, frame(CLIENT4), "drop-blocked", 1)

    block(rig, "10.0.0.0/8", nodes=[CLIENT4])
    expect(rig, frame(CLIENT4), "accept-fresh-new", 1)
    expect(rig, frame(CLIENT6), "accept-fresh-new", 2)


def test_a_network_of_any_size_is_blocked_to_its_edges(rig, version):
    draw = random.Random(version)
    size = 4 if version == 4 else 16
    kernel = KernelBlocks(rig.pin_dir)
    before = set()
    for prefix in (*range(2, 33), *((47, 48, 49, 64, 127, 128) if version == 6 else ())):
        network = ip_network((ip_address(b"\x55" + draw.randbytes(size - 1)), prefix), strict=False)
        now = packed(str(network))
        kernel.follow(now, now | before, set())
        before = now
        for client in (network[0] - 1, network[0], network[-1], network[-1] + 1):
            reason = rig.run(rig.filter.probe, frame(str(client))).reason
            assert reason == ("drop-blocked" if client in network else "accept-own"), (client, network)


class MadeUp:
    """A connection whose segments the test writes."""

    def __init__(self, rig, client=CLIENT4, detour=False):
        self.rig, self.client, self.detour, self.port = rig, client, detour, next(PORTS)

    def passes(self, flags, ack=5001):
        sent = frame(self.client, TCP(sport=self.port, dport=80, flags=flags, ack=ack), detour=self.detour)
        return VERDICTS[self.rig.run(self.rig.attached.run_xdp, sent, self.rig.facts.ifindex).result] == "pass"

    def gets(self, flags, data=b""):
        header = IPv6(src=VIP6, dst=self.client) if ":" in self.client else IP(src=VIP4, dst=self.client)
        tcp = TCP(sport=80, dport=self.port, flags=flags, seq=5000)
        with Program.get(self.rig.pin_dir / "fence") as egress:
            sent = bytes(Ether(dst=CLIENT_MAC, src=NODE_MAC) / header / tcp / data)
            self.rig.run(egress.run_xdp, sent, self.rig.facts.ifindex, at_tc=True)

    def opens(self):
        if not self.passes("S"):
            return False
        self.gets("SA")
        return self.passes("A")


def test_forged_segments_use_up_nothing(rig):
    limit(rig, connections=1, connections_per_second=1)
    for _ in range(20):
        forged = MadeUp(rig)
        assert forged.passes("S")
        forged.gets("SA")
        forged.passes("A", ack=5002)
        forged.gets("A")
        forged.gets("R")

    assert [MadeUp(rig).opens() for _ in range(2)] == [True, False]


def test_of_many_syns_at_once_only_the_allowed_ones_connect(rig, version, detour):
    limit(rig, connections=2)
    burst = [MadeUp(rig, CLIENT4 if version == 4 else f"fd77::{n}", detour) for n in range(1, 5)]
    for connection in burst:
        assert connection.passes("S")
        connection.gets("SA")

    assert [connection.passes("A") for connection in burst] == [True, True, False, False]
    assert MadeUp(rig, "10.77.0.202" if version == 4 else "fd77:0:0:1::1").opens()
    burst[0].gets("FA")
    burst[0].gets("PA", b"sent again")
    assert [connection.passes("PA") for connection in burst] == [True, True, True, False]


def test_new_connections_follow_the_rate(rig):
    counted = limit(rig, connections_per_second=2)
    began_s = time.monotonic()
    opened = 0
    while opened < 5:
        opened += MadeUp(rig).opens()
        assert opened <= 2 + 2 * (time.monotonic() - began_s + 0.02) < 2 * PATIENCE_S
    assert counted()[0]["over_connections_per_second"] > 0


def test_a_dry_run_only_counts_and_a_proxy_is_exempt(rig):
    counted = limit(rig, connections=1, dry_run=True, exempt=("192.0.2.0/24",))
    assert all(MadeUp(rig, client).opens() for client in (CLIENT4, CLIENT6, "192.0.2.7") * 3)
    assert [found["clients"] for found in counted()] == [
        [{"client": client, "connections": 3, "attempts": 2}] for client in (CLIENT4, "fd77::/64")
    ]

    limit(rig, connections=1, exempt=("fd77::/16",))
    assert [MadeUp(rig, client).opens() for client in (CLIENT4, CLIENT6, "192.0.2.7", "192.0.2.7")] == [
        False,
        True,
        True,
        False,
    ]

    rig.configure()
    assert MadeUp(rig).opens()


@pytest.mark.parametrize("dry_run", [False, True])
async def test_status_names_the_clients_that_limits_have_refused_lately(rig, dry_run, monkeypatch):
    limit(rig, connections=1, dry_run=dry_run)
    config = replace(rig.config, client_limits=(("web", ConnectionLimits(connections=1, dry_run=dry_run)),))
    controller = limit_refusals.LimitRefusals(config, rig.filter.limits, lambda *_: None)
    assert [MadeUp(rig, "192.0.2.7").opens() for _ in range(2)] == [True, dry_run]
    assert (await controller.step()).findings == [], "nobody knows how old that refusal is"

    assert [MadeUp(rig).opens() for _ in range(4)] == [True, dry_run, dry_run, dry_run]
    for _ in range(2):
        told = [
            (finding.values["attempts"], finding.values["clients"]) for finding in (await controller.step()).findings
        ]
        assert told == ([] if dry_run else [("3 attempts", [CLIENT4])])

    monkeypatch.setattr(limit_refusals, "RECENT_S", 0.0)
    assert (await controller.step()).findings == []


def test_a_connection_from_before_the_limit_counts_once_it_gets_data(rig):
    old = MadeUp(rig)
    assert old.opens()
    limit(rig, connections=1)
    old.gets("PA", b"page")

    assert (old.passes("PA"), MadeUp(rig).opens()) == (True, False)


def test_connections_that_ended_unseen_lapse_and_a_full_table_lets_clients_pass(rig):
    limit(rig, connections=1)
    assert [MadeUp(rig).opens() for _ in range(2)] == [True, False]
    with rig.filter.limits._memory() as kernel:
        (client,) = (client for client in kernel.clients if client.key)
        client.open = [(counted - (2 << 32)) % 2**64 for counted in client.open]
        assert [MadeUp(rig).opens() for _ in range(2)] == [True, False]

        kernel.clients[0 : lib.FARM_CLIENTS] = [client] * lib.FARM_CLIENTS
    assert all(MadeUp(rig, "10.77.0.202").opens() for _ in range(3))


@pytest.fixture(scope="module", params=[AttachMode.TC, AttachMode.GENERIC])
def wired(request):
    with Rig("limits", request.param) as rig:
        rig.add_addresses()
        yield rig


@pytest.mark.parametrize(("vip", "rule"), [(VIP4, 1), (VIP6, 2)])
@pytest.mark.parametrize("ender", ["server", "client's reset"])
def test_a_real_client_beyond_its_limit_waits_until_one_of_its_connections_ends(wired, vip, rule, ender):
    wired.configure()
    limit(wired, connections=2)
    family = socket.AF_INET6 if ":" in vip else socket.AF_INET
    with ExitStack() as stack:
        keep = stack.enter_context
        listener = keep(wired.run(socket.create_server, (vip, 80), family=family))
        listener.settimeout(PATIENCE_S)
        clients = [keep(wired.client.run(socket.create_connection, (vip, 80), PATIENCE_S)) for _ in range(2)]
        served = [keep(listener.accept()[0]) for _ in clients]
        refused = wired.counted(rule, "drop-over-limit")
        third = keep(wired.client.run(socket.socket, family))
        third.setblocking(False)
        third.connect_ex((vip, 80))
        while wired.counted(rule, "drop-over-limit") == refused:
            assert not readable([listener], 0.01)
        clients[1].send(b"?")
        assert served[1].recv(1) == b"?"

        clients[0].setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        (served if ender == "server" else clients)[0].close()

        assert keep(listener.accept()[0]).getpeername() == third.getsockname()
