# SPDX-License-Identifier: Apache-2.0
"""Who gets a connection to a private port, with the real controller and a real kernel's nftables."""

import asyncio
import json
import queue
import socket
import subprocess
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
from starlette.requests import Request

from farmd.base.findings.catalogue.reach import PORTS_UNGUARDED, START_UNGUARDED
from farmd.client import Client
from farmd.config.farm import reader
from farmd.config.module.reader import parse_module
from farmd.daemon.network.private_ports import PrivatePorts
from farmd.daemon.network.probes import firewall
from farmd.daemon.runtime.routes import read_body
from farmd.host.firewall import needs, private
from tests.raising import raises_kind
from tests.unit.namespaces import Namespace

pytestmark = pytest.mark.root

OWN, VIP, OTHER_VIP, PEER, LATER, CLIENT = (f"192.0.2.{host}" for host in (11, 100, 101, 12, 13, 201))
OWN6, PEER6, CLIENT6 = (f"2001:db8::{host}" for host in (11, 12, 201))
AT_VIP = f'vip = [{{ address = "{VIP}" }}]\n'
DATABASE = (
    f'mode = "mirror"\nnodes = ["node1", "node2"]\ndirectories = ["/srv/db"]\n{AT_VIP}rule = [{{ port = 5432 }}]\n'
)
PRIVATE_DATABASE = f"allow_from = []\n{DATABASE}"
SITE = 'site = { hosts = ["shop.example.com"], port = 20000, static = { "/static/" = "/srv/static" } }\n'
APPLICATION = f"""{SITE}application = {{ name = "shop" }}
services = ["farm-app-shop@web"]
shared = [{{ path = "/srv/farm/shop/release" }}]
release = [{{ path = "/srv/farm/shop/release", user = "app-shop" }}]
"""


def cluster(members=(OWN, PEER), **texts):
    tables = [f'{{ number = {i}, name = "node{i + 1}", addresses = ["{at}"] }}' for i, at in enumerate(members)]
    farm = f'farm = {{ name = "shop" }}\nmember = [{", ".join(tables)}]\n'
    modules = [parse_module(text, Path(name, "module.toml")) for name, text in texts.items()]
    return reader.parse(farm, Path("farm.toml"), host_name="node1", modules=modules)


class Wire:
    """A node, and one namespace that has the addresses of all other hosts."""

    def __init__(self, stack, folder):
        self._stack, self._folder = stack, folder
        self.node, self.outside = stack.enter_context(Namespace()), stack.enter_context(Namespace())
        self.node.wire("eth0", self.outside, "eth0")
        for host, own in ((self.node, (OWN, OWN6)), (self.outside, (PEER, LATER, CLIENT, PEER6, CLIENT6))):
            for address in own:
                host.ip(f"address add {address}/{'64 nodad' if ':' in address else 24} dev eth0")
        for vip in (VIP, OTHER_VIP):
            self.node.ip(f"address add {vip} dev lo")

    def listen(self, *ports):
        options = {"family": socket.AF_INET6, "dualstack_ipv6": True}
        servers = [self.node.run(socket.create_server, ("::", port), **options) for port in ports]
        return [self._stack.enter_context(server) for server in servers]

    def start_farmd(self, config=None):
        guard = PrivatePorts(self._folder, lambda *_: None)
        if config:
            self.node.run(guard.follow, config, config)
        return guard

    def step(self, guard):
        self.node.run(asyncio.run, guard.poll())

    def connects(self, source, address, port, host=None, *, seconds=20.0):
        try:
            (host or self.outside).run(socket.create_connection, (address, port), seconds, (source, 0)).close()
        except TimeoutError:
            return False
        return True

    def is_kept_out(self, source, address, port, host=None):
        return not self.connects(source, address, port, host, seconds=0.2)


@pytest.fixture
def wire(tmp_path):
    with ExitStack() as stack:
        yield Wire(stack, tmp_path)


def test_a_private_database_takes_the_nodes_at_every_address_and_no_client(wire):
    wire.listen(5432, 22)
    wire.start_farmd(cluster(db=PRIVATE_DATABASE))
    for address in (VIP, OWN, OTHER_VIP):
        assert wire.connects(PEER, address, 5432)
        assert wire.is_kept_out(CLIENT, address, 5432)
    assert wire.connects(VIP, VIP, 5432, wire.node)
    assert wire.connects(CLIENT, OWN, 22)
    assert wire.connects(CLIENT6, OWN6, 22)
    assert wire.is_kept_out(CLIENT6, OWN6, 5432)


def test_a_module_without_the_key_keeps_its_reach_and_needs_no_table(wire):
    wire.listen(5432)
    guard = wire.start_farmd(cluster(db=DATABASE))
    assert wire.connects(CLIENT, VIP, 5432)
    assert wire.node.shell("nft list ruleset") == ""
    assert asyncio.run(guard.show()).data == [
        {"module": "db", "ports": ["5432/tcp"], "private": False, "allow_from": []}
    ]


def test_an_edit_lets_further_clients_in_and_then_everybody(wire):
    wire.listen(5432)
    wire.start_farmd(cluster(db=PRIVATE_DATABASE))
    networks = f'["192.0.2.200/29", "{CLIENT}", "2001:db8::/64"]'  # nft refuses some sets whose members overlap.
    wire.start_farmd(cluster(db=f"allow_from = {networks}\n{DATABASE}")).refuse_start("db")
    assert wire.connects(CLIENT, VIP, 5432)
    assert wire.connects(CLIENT6, OWN6, 5432)
    assert wire.is_kept_out(LATER, VIP, 5432)
    wire.start_farmd(cluster(db=DATABASE))
    assert wire.connects(LATER, VIP, 5432)


@pytest.mark.parametrize(
    ("text", "closed", "still_open"),
    [
        (APPLICATION, [20000, 20001], []),
        (SITE, [20001], [20000]),
        (f"allow_from = []\n{SITE}", [20000, 20001], []),
        ('compose = { project = "shop" }\nsite = { hosts = ["a.example.com"], port = 20000 }', [20000], []),
        ('compose = { project = "shop" }\nsite = { hosts = ["a.example.com"], port = 8080 }', [], [8080]),
    ],
    ids=["application", "own site", "own site with the key", "stack at farmd's port", "stack at its own port"],
)
def test_the_inner_ports_that_farmd_has_made_take_only_the_nodes(wire, text, closed, still_open):
    wire.listen(*closed, *still_open)
    wire.start_farmd(cluster(shop=text))
    for port in closed:
        assert wire.connects(PEER, OWN, port)
        assert wire.is_kept_out(CLIENT, OWN, port)
        assert wire.is_kept_out(CLIENT6, OWN6, port)
    assert all(wire.connects(CLIENT, OWN, port) for port in still_open)


def test_a_later_node_and_a_nodes_other_address_get_in_also_after_a_restart(wire):
    wire.listen(5432)
    guard = wire.start_farmd(cluster(db=PRIVATE_DATABASE))
    assert wire.is_kept_out(LATER, VIP, 5432)
    assert wire.is_kept_out(PEER6, OWN6, 5432)
    guard.note_addresses("node2", [PEER, PEER6])
    guard.note_addresses("node2", [])
    wire.step(guard)
    assert wire.connects(PEER6, OWN6, 5432)
    wire.start_farmd(cluster((OWN, PEER, LATER), db=PRIVATE_DATABASE))
    assert wire.connects(LATER, VIP, 5432)
    assert wire.connects(PEER6, OWN6, 5432)


def test_another_service_keeps_the_same_port_at_its_vip_and_a_range_spares_the_nodes_own_address(wire):
    wire.listen(80, 22)
    public = f'vip = [{{ address = "{OTHER_VIP}" }}]\nrule = [{{ port = 80 }}]'
    rules = 'rule = [{ port = 80 }, { port = "1-79" }]'
    wire.start_farmd(cluster(public=public, intranet=f"allow_from = []\n{AT_VIP}{rules}"))
    assert wire.connects(CLIENT, OTHER_VIP, 80)
    assert wire.connects(CLIENT, OWN, 22)
    assert wire.is_kept_out(CLIENT, VIP, 80)
    assert wire.is_kept_out(CLIENT, VIP, 22)


def test_a_stacks_private_port_is_guarded_before_nat_and_its_published_one_is_not(wire):
    wire.listen(9000, 80)
    nat = "table ip t { chain p { type nat hook prerouting priority dstnat; tcp dport 5432 redirect to 9000; }; }"
    wire.node.run(subprocess.run, ["nft", nat], check=True)
    compose = 'compose = { project = "shop", private_ports = [5432] }'
    wire.start_farmd(cluster(shop=f"{AT_VIP}rule = [{{ port = 80 }}, {{ port = 5432 }}]\n{compose}"))
    assert wire.connects(PEER, VIP, 5432)
    assert wire.is_kept_out(CLIENT, VIP, 5432)
    assert wire.connects(CLIENT, VIP, 80)


@pytest.mark.parametrize(("bridge", "gets_in"), [("docker0", True), ("br-0123456789ab", True), ("br-ex", False)])
def test_the_nodes_own_containers_get_in(wire, bridge, gets_in):
    wire.listen(5432, 22)
    with Namespace() as container:
        wire.node.wire(bridge, container, "eth0")
        wire.node.ip(f"address add 172.17.0.1/16 dev {bridge}")
        container.ip("address add 172.17.0.2/16 dev eth0")
        container.ip("route add default via 172.17.0.1")
        wire.start_farmd(cluster(db=PRIVATE_DATABASE))
        assert wire.connects("172.17.0.2", VIP, 22, container)
        assert (wire.connects if gets_in else wire.is_kept_out)("172.17.0.2", VIP, 5432, container)


@pytest.mark.parametrize("has_left", [False, True])
def test_a_removed_module_is_guarded_until_its_port_closes(wire, has_left):
    [server] = wire.listen(20000)
    wire.start_farmd(cluster(shop=APPLICATION))
    guard = wire.start_farmd(None if has_left else cluster())
    wire.step(guard)
    assert wire.is_kept_out(CLIENT, OWN, 20000)
    server.close()
    wire.step(guard)
    assert wire.node.shell("nft list ruleset") == ""


def test_the_rules_come_back_after_a_firewalls_reload_without_a_timer(wire, monkeypatch):
    monkeypatch.setattr("farmd.daemon.network.private_ports._AGAIN_S", 3600.0)
    wire.listen(5432)
    guard = wire.start_farmd(cluster(db=PRIVATE_DATABASE))
    writes, write = queue.Queue(), private.write
    monkeypatch.setattr(private, "write", lambda text: writes.put(write(text)))

    async def reload_firewall():
        task = asyncio.create_task(guard.run())
        await asyncio.to_thread(writes.get, timeout=60)
        await asyncio.to_thread(write, "flush ruleset")
        await asyncio.to_thread(writes.get, timeout=60)
        task.cancel()

    wire.node.run(asyncio.run, reload_firewall())
    assert wire.connects(PEER, VIP, 5432)
    assert wire.is_kept_out(CLIENT, VIP, 5432)
    assert writes.empty()


@contextmanager
def without_nft(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setenv("PATH", "/nonexistent")
        yield


def test_without_nft_only_the_modules_with_private_ports_are_kept_from_starting(wire, monkeypatch):
    with without_nft(monkeypatch):
        guard = wire.start_farmd(cluster(db=PRIVATE_DATABASE, web=f"{AT_VIP}rule = [{{ port = 80 }}]"))
        wire.step(guard)
    assert [finding.kind for finding in asyncio.run(guard.show()).findings] == [PORTS_UNGUARDED]
    with raises_kind(START_UNGUARDED, module="db"):
        guard.refuse_start("db")
    guard.refuse_start("web")
    wire.step(guard)
    guard.refuse_start("db")


def test_a_firewall_is_opened_only_for_the_nodes_and_the_named_clients(wire):
    stack = (
        f'{AT_VIP}rule = [{{ port = 80 }}, {{ port = 6379 }}]\ncompose = {{ project = "a", private_ports = [6379] }}'
    )
    config = cluster(db=f'allow_from = ["{CLIENT}"]\n{DATABASE}', shop=APPLICATION, stack=stack)
    openings = wire.node.run(needs.of_config, config)
    sources = {port: {each.source for each in openings if each.first == port} for port in (5432, 6379, 20000, 80)}
    assert sources == {
        5432: {f"{PEER}/32", f"{CLIENT}/32"},
        6379: {f"{PEER}/32"},
        20000: {f"{PEER}/32"},
        80: {"0.0.0.0/0"},
    }


@pytest.mark.parametrize(
    ("options", "source"),
    [({}, "0.0.0.0/0"), ({"peer": "node2"}, f"{PEER}/32"), ({"sources": [CLIENT]}, f"{CLIENT}/32")],
)
def test_the_api_takes_the_clients_request_for_a_firewall_with_and_without_sources(wire, monkeypatch, options, source):
    monkeypatch.setattr(Client, "_call", lambda _client, _method, _path, _kind, body, **_: json.dumps(body).encode())
    sent = Client.firewall(object.__new__(Client), ["5432/tcp"], **options)

    async def receive():
        return {"type": "http.request", "body": sent}

    request = Request({"type": "http", "headers": [(b"content-type", b"application/json")]}, receive)
    body = asyncio.run(read_body(request, firewall.FirewallBody))
    openings = wire.node.run(firewall._openings, cluster(), body.ports, body.peer, [], body.sources or ())
    assert {opening.source for opening in openings} == {source}
