# SPDX-License-Identifier: Apache-2.0
"""Faults that no count of HTTP clients shows: in other protocols, behind a favicon, and behind a CDN."""

import signal
import socket
import subprocess
import sys
import time
from contextlib import ExitStack, suppress

import pytest

from farmd.lab import netns, visits
from farmd.lab.crowd import PlannedCrowd
from farmd.lab.plan import CROWD_ADDRESSES, POOL_GROUP, POOL_PORT, POOL_TLS_GROUP, POOL_TLS_PORT, VIP
from farmd.lab.pool import PoolFault
from farmd.lab.pool_site import PoolSite
from farmd.lab.visits import RequestKind, SiteRequest

pytestmark = [pytest.mark.root, pytest.mark.lab]

NODES = ("node1", "node2", "node3")
FAILS = "node-fails-clients"
GREETER = """
import asyncio, sys

async def serve(reader, writer):
    writer.write(sys.argv[1].encode())
    while await reader.read(999):
        pass
    writer.close()

async def main():
    await (await asyncio.start_server(serve, port=int(sys.argv[2]))).serve_forever()

asyncio.run(main())
"""
"""It speaks first, as a mail server does, and then answers nothing, as a broker does with QoS 0."""


@pytest.fixture(scope="module")
def site(module_farm):
    site = PoolSite(module_farm(clients=1, pool=True))
    site.add_tls_module()
    return site


def percent(farm, node, group):
    return next(share["percent"] for share in farm.status(node)["balancing"] if share["group"] == group)


def is_reset(client):
    try:
        client.send(b"21.5 degrees")
    except OSError:
        return True
    return False


@pytest.mark.parametrize(("moved", "port"), [("http", 2525), ("all", 1883)])
def test_a_frozen_server_of_another_protocol_goes_out_and_loses_its_connections_only_on_request(site, moved, port):
    farm = site.farm
    rule = f'[[vip]]\naddress = "{VIP}"\n[[rule]]\nport = {port}\naffinity = "client-ip-port"\n'

    def connect():
        client = netns.in_namespace(site.visitors_namespace, lambda: socket.create_connection((str(VIP), port), 10))
        return stack.enter_context(client)

    def owner_of(client):
        address, client_port = client.getsockname()
        return farm.lab.api("node1").explain(address, client_port, str(VIP), port, "tcp").data["owner"]

    def is_out():
        with suppress(OSError):
            connect()
        for client in (*stuck, *others):
            is_reset(client)
        # Once the stuck connections are reset, nothing speaks against the last 2 % until a new client comes there.
        return percent(farm, "node3", moved) <= (2 if moved == "all" else 0)

    with ExitStack() as stack:
        servers = {}
        for node in NODES:
            servers[node] = subprocess.Popen(farm.lab.command(node, [sys.executable, "-c", GREETER, node, str(port)]))
            stack.enter_context(servers[node])
            stack.callback(servers[node].kill)
        farm.add_module(moved, lambda _: f'balance = "load"\nmove_connections = "{moved}"\n{rule}')
        farm.wait_full_shares(moved)
        stuck, others = [], []
        while len(stuck) < 12:
            client = connect()
            (stuck if client.recv(9) == b"node3" else others).append(client)

        servers["node3"].send_signal(signal.SIGSTOP)
        farm.wait("node3 is out", is_out)

        assert FAILS in farm.problems("node3")
        if moved == "all":
            farm.wait("node3 has given up its buckets", lambda: farm.share("node3", moved)["share"] < 0.02)
            moving = [client for client in stuck if owner_of(client) != "node3"]  # Those of its last 2 % stay.
            time.sleep(3)  # Their last message has to be a second old.
            assert moving
            assert all(map(is_reset, moving))
        else:
            farm.wait("new clients go elsewhere", lambda: not farm.share("node3", moved)["buckets"])
            assert {connect().recv(9) for _ in range(20)} == {b"node1", b"node2"}
            assert not any(map(is_reset, stuck))
        assert not any(map(is_reset, others))
        assert {percent(farm, node, moved) for node in NODES[:2]} == {100}


def test_a_favicon_does_not_hide_that_all_pages_fail_under_tls(site):
    icon = SiteRequest(RequestKind.ASSET, "/", pause_s=0.15)  # The one path that does not fail.
    plan = visits.passers_by(8, [visits.page(), icon], keep_s=1, sources=CROWD_ADDRESSES[:60])
    farm = site.farm

    def verdict():
        command = [
            sys.executable,
            "-m",
            "farmd.interfaces.cli",
            "--socket",
            str(farm.lab.api("node1").path),
            "status",
            "--check",
        ]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        return done.returncode and "server errors" in done.stdout

    with (
        site.fault(PoolFault.ERRORS, *NODES),
        PlannedCrowd(site.visitors_namespace, plan, port=POOL_TLS_PORT, is_tls=True, timeout_s=5) as crowd,
    ):
        farm.wait("the verdict tells of the errors", verdict, seconds=60)
        assert {view.status for view in crowd.views() if view.kind is RequestKind.ASSET} == {200}
    assert {percent(farm, node, POOL_TLS_GROUP) for node in NODES} == {100}


def test_a_cdn_leaves_a_node_that_answers_500_and_the_cluster_is_not_healthy(site):
    farm = site.farm
    plan = visits.proxy(60, [visits.page()])
    with PlannedCrowd(site.visitors_namespace, plan, port=POOL_PORT, is_tls=False, timeout_s=5) as crowd:
        answered_by = [view.node for view in crowd.next_views(120)]
        victim = max(NODES, key=answered_by.count)
        with site.fault(PoolFault.ERRORS, victim):
            farm.wait("it has failed", lambda: FAILS in farm.problems(victim))
            farm.wait("the CDN is served", lambda: all(view.is_served for view in crowd.next_views(60)))
            assert percent(farm, victim, POOL_GROUP) <= 2
            assert not farm.status(victim)["healthy"]
