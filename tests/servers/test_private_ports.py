# SPDX-License-Identifier: Apache-2.0
"""Databases as Debian packages them, and an application, on servers without a firewall: farmd opens them to nobody."""

import json
import re
import socket
import threading
from contextlib import contextmanager

import pytest

from farmd.lab.farm import Farm
from farmd.lab.netns import in_namespace
from farmd.lab.plan import VIP
from tests.servers import database
from tests.servers.applications import sh
from tests.servers.bytecode import install
from tests.servers.database import PAIR, add_module, must, wait_state
from tests.servers.redis_and_nfs import REDIS

pytestmark = pytest.mark.lab

PACKAGES = ("postgresql", "redis-server", "haproxy")
NODES, LATER = ["node1", "node2", "node3"], "node4"
DATABASES = {"db": 5432, "redis": 6379}
INNER_PORTS = (20000, 20001)
APPLICATION = """
mkdir -p /opt/shop/static; cd /opt/shop; echo shop >index.html; echo style >static/style.css
cat >farm-app.toml <<'END'
name = "shop"
hosts = ["shop.example.com"]
static = { "/static/" = "static" }
[web]
command = "python3 -m http.server --bind :: $PORT"
END
farmctl deploy --yes .
"""
ASK = f"psql -h {VIP} -U postgres -Atc 'SELECT 1'; timeout 5 redis-cli -h {VIP} ping"


def connects(lab, source, address, port, seconds=2):
    family = socket.AF_INET6 if address.version == 6 else socket.AF_INET
    with in_namespace(lab.plan.host(source).namespace, lambda: socket.socket(family)) as caller:
        caller.settimeout(seconds)
        return caller.connect_ex((str(address), port)) == 0


def own_addresses(lab, node):
    return [address.ip for address in lab.plan.host(node).addresses]


def wait_answered(lab, *nodes):
    for node in nodes:
        command = ["env", "PGCONNECT_TIMEOUT=5", "sh", "-c", ASK]
        Farm(lab).wait(f"{node} is answered", lambda: lab.server(node).run(command).stdout == "1\nPONG\n", seconds=120)  # noqa: B023


def wait_healthy(lab):
    Farm(lab).wait("the cluster is healthy", lambda: Farm(lab).status("node2")["healthy"], seconds=240)


@contextmanager
def kept_out(lab):
    """A client tries all private ports of the pair again and again, and must never get in."""
    addresses = [VIP, *(address for node in PAIR for address in own_addresses(lab, node))]
    ports, ends = (*DATABASES.values(), *INNER_PORTS), threading.Event()
    tried, opened = set(), set()

    def knock(address):
        while not ends.wait(0.05):
            for port in ports:
                (opened if connects(lab, "client1", address, port, 0.05) else tried).add((address, port))

    threads = [threading.Thread(target=knock, args=(address,)) for address in addresses]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        ends.set()
        for thread in threads:
            thread.join()
    assert opened == set()
    assert len(tried) == len(addresses) * len(ports)


def test_only_the_nodes_get_in_until_a_client_is_named(make_servers, package):
    lab = make_servers(4, clients=1, packages=PACKAGES)
    for node in (*NODES, LATER):
        unused = ["nginx", *([] if node in PAIR else ["postgresql", "redis-server"])]
        must(lab, node, "systemctl", "disable", "--now", *unused)
    database.form_farm(lab, package, nodes=NODES, has_vip=False)
    sh(lab, "node1", "echo 'host all all all trust' >>/etc/postgresql/15/main/pg_hba.conf")
    client = str(own_addresses(lab, "client1")[0])

    add_redis = f"farmctl --json module add redis --vip {VIP} --with node2 --yes --allow-from {client}"
    assert "redis-without-password" in lab.server("node1").run(["sh", "-c", f"{add_redis} 2>&1"]).stdout
    with kept_out(lab):
        add_module(lab, "postgresql", "db", "")
        add_module(lab, "redis", "redis", "")
        sh(lab, "node1", APPLICATION)
        wait_answered(lab, *NODES)
        page = ["curl", "-sm", "20", "-H", "Host: shop.example.com", f"http://{VIP}/", f"http://{VIP}/static/style.css"]
        assert lab.exec("client1", page).stdout == "shop\nstyle\n"
        for address in own_addresses(lab, "node1"):
            Farm(lab).wait(
                f"node3 reaches {address}", lambda at=address: connects(lab, "node3", at, 20000), seconds=120
            )
        reach = json.loads(sh(lab, "node3", "farmctl --json status 2>/dev/null"))["data"]["reach"]
        assert {entry["module"] for entry in reach if entry["private"]} == {*DATABASES, "shop"}
        assert re.search(r"db +5432/tcp +only the nodes", sh(lab, "node3", "farmctl status db"))

        assert not connects(lab, LATER, VIP, 5432)
        install(lab, LATER, package)
        invitation = json.loads(must(lab, "node1", "farmctl", "--json", "invite"))["data"]
        must(lab, LATER, "farmctl", "join", invitation["address"], invitation["token"])
        wait_answered(lab, LATER)
        wait_healthy(lab)

        must(lab, "node1", "systemctl", "restart", "farmd")
        wait_healthy(lab)
        database.lose_power(lab, "node1")
        wait_answered(lab, "node2", "node3", LATER)
        database.get_power(lab, "node1")
        for name in DATABASES:
            wait_state(lab, "node1", "SECOND (Ready)", seconds=240, name=name)
        wait_answered(lab, "node1")
        wait_healthy(lab)

    must(lab, "node2", "nft", "flush ruleset")
    Farm(lab).wait("the rules are back", lambda: "dport 5432" in sh(lab, "node2", "nft list ruleset"))
    assert not connects(lab, "client1", VIP, 5432)

    editor = f"""sed -i 's/^allow_from = .*/allow_from = [\\"{client}\\"]/'"""
    sh(lab, "node2", f'EDITOR="{editor}" farmctl module edit db')
    Farm(lab).wait("the client is answered", lambda: database.sql(lab, "SELECT 1") == "1\n", seconds=120)
    assert not connects(lab, "client1", VIP, 6379)


def test_firewalls_are_opened_for_the_nodes_and_the_named_client_only(make_servers, package):
    lab = make_servers(len(NODES), clients=2, packages=PACKAGES)
    database.form_farm(lab, package)
    rules = "ct state established,related accept; iif lo accept; meta l4proto { icmp, ipv6-icmp } accept;"
    for node in NODES:
        must(lab, node, "systemctl", "disable", "--now", "postgresql", *([] if node in PAIR else ["redis-server"]))
        sh(lab, node, f"sed -i 's/hook input priority filter;/& policy drop; {rules}/' /etc/nftables.conf")
        sh(lab, node, "systemctl enable --now nftables; farmctl node firewall --open")
    wait_healthy(lab)
    sh(lab, "node1", "echo 'requirepass SECRET' >>/etc/redis/redis.conf; systemctl restart redis-server")
    client = own_addresses(lab, "client1")[0]
    ping = f"{REDIS} ping".split()

    add_module(lab, "redis", "redis", f"--allow-from {client}")

    allowed = {str(own_addresses(lab, host)[0]) for host in (*NODES, "client1")}
    for node in PAIR:
        sources = re.findall(
            r"saddr (\S+) tcp dport 6379", lab.server(node).path("/etc/nftables-farmd.nft").read_text()
        )
        assert {source.removesuffix("/32") for source in sources} == allowed - {str(own_addresses(lab, node)[0])}
        assert json.loads(sh(lab, node, "farmctl node firewall --json 2>/dev/null"))["data"]["closed"] == []
    must(lab, "node1", "farmctl", "module", "drill", "redis", "--standby")
    must(lab, "node1", "farmctl", "switchover", "redis")
    Farm(lab).wait("the client is answered", lambda: lab.exec("client1", ping).stdout == "PONG\n", seconds=120)
    assert must(lab, "node3", *ping) == "PONG\n"
    assert not connects(lab, "client2", VIP, 6379)
    wait_healthy(lab)
