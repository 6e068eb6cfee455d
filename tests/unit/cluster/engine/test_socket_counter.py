# SPDX-License-Identifier: Apache-2.0
"""Real sockets, counted in C."""

from __future__ import annotations

import random
import socket
from contextlib import closing
from dataclasses import replace
from ipaddress import ip_address

import pytest

from farmd.cluster.engine.socket_counter import SocketCount, SocketCounter
from farmd.daemon.network.clients.connections import counter_behind_balancer
from farmd.model.cluster.bitmaps import CLOSED, Bitmaps
from farmd.model.cluster.buckets import BUCKETS
from farmd.model.network.rules import NO_RULE, Affinity, Protocol, Rule
from tests.native.buckets import bucket_of
from tests.support.host.sockets import OTHER, VIP4, VIP6, Service, host_with_vips
from tests.unit import farms

host = pytest.fixture(host_with_vips, name="host")
pytestmark = pytest.mark.root

ANY_PORT = Rule(1, "", VIP4, Protocol.TCP, 0, Affinity.CLIENT_IP, 0, 65535)


@pytest.mark.parametrize("affinity", [Affinity.CLIENT_IP, Affinity.CLIENT_IP_PORT, Affinity.CLIENT_NETWORK])
@pytest.mark.parametrize(
    ("listens", "vip", "source"), [(str(VIP4), VIP4, "10.1.0.1"), ("::", VIP4, "10.1.0.1"), ("::", VIP6, "fd01::1")]
)
def test_each_socket_counts_in_the_bucket_that_the_filter_gives_it(host, affinity, listens, vip, source) -> None:
    rng = random.Random(1)
    own = rng.getrandbits(BUCKETS)
    held = rng.getrandbits(BUCKETS) & ~own
    with closing(Service(host, listens, both_families=listens == "::")) as service:
        ports = [service.connect(str(vip), source)[0].getsockname()[1] for _ in range(200)]
        rules = [
            replace(ANY_PORT, vip=vip, port=service.port + 1),
            Rule(2, "", vip, Protocol.TCP, service.port - 5, affinity, 1, service.port),
            replace(ANY_PORT, vip=vip, last_port=service.port - 6),
            replace(ANY_PORT, vip=vip, protocol=Protocol.UDP),
            replace(ANY_PORT, vip=OTHER),
        ]
        found = host.run(SocketCounter(rules, farms.KEY).count, [CLOSED, Bitmaps(own, held)])
    bits = [1 << bucket_of(farms.KEY, affinity, ip_address(source), port) for port in ports]
    counts = (sum(bool(bit & bitmap) for bit in bits) for bitmap in (own, held, ~(own | held)))
    assert found == SocketCount(*counts, (0, sum(set(bits))))


def test_neither_time_wait_nor_a_call_from_the_vip_itself_counts(host) -> None:
    counter = SocketCounter([replace(ANY_PORT, index=NO_RULE)], farms.KEY)
    with closing(Service(host, str(VIP4))) as service:
        service.connect(str(VIP4), str(VIP4))
        client, server = service.connect(str(VIP4), "10.1.0.1")
        assert host.run(counter.count, [CLOSED]).unclaimed == 1
        assert host.run(SocketCounter([], farms.KEY).count, [CLOSED]).unclaimed == 0
        server.close()
        assert client.recv(1) == b""
        client.close()
        assert any(host.run(counter.count, [CLOSED]).used == (0,) for _ in range(1000))


def test_a_connection_that_the_application_has_closed_keeps_its_bucket_but_does_not_count(host) -> None:
    """A browser leaves its end of a spare connection open, so the kernel keeps the socket for a minute."""
    counter = SocketCounter([ANY_PORT], farms.KEY)
    all_held = [Bitmaps(0, (1 << BUCKETS) - 1)]
    with closing(Service(host, str(VIP4))) as service:
        client, server = service.connect(str(VIP4), "10.1.0.1")
        server.shutdown(socket.SHUT_WR)
        assert client.recv(1) == b""
        client.send(b"?")  # It acknowledges the FIN.
        assert server.recv(1) == b"?"
        still_reading = host.run(counter.count, all_held)
        server.close()
        closed = host.run(counter.count, all_held)
    assert still_reading.held == 1
    assert closed == replace(still_reading, held=0)


def test_connections_behind_a_balancer_are_counted_by_port(host) -> None:
    def count(*rules: Rule) -> int:
        config = farms.config()
        config = replace(config, rules=rules, vips=(VIP4, VIP6), me=replace(config.me, addresses=(OTHER,)))
        return host.run(counter_behind_balancer(config).count)

    with closing(Service(host, "::", both_families=True)) as service:
        for address in (VIP4, OTHER):
            service.connect(str(address), "10.1.0.1")
        low = replace(ANY_PORT, vip=VIP6, port=80, last_port=90)
        assert count(low) == 0
        assert count(low, replace(ANY_PORT, port=1)) == 2
        assert count(ANY_PORT) == 1
