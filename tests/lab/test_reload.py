# SPDX-License-Identifier: Apache-2.0
"""farm.toml changes under load. Whatever it says, all nodes go over in one step: no connection is reset, no SYN is
answered twice, and no node leaves the farm."""

from __future__ import annotations

import time
from dataclasses import replace
from pathlib import Path

import pytest

from farmd.config.farm.keyring import KeyRing
from farmd.lab.farm import Farm
from farmd.lab.plan import GATEWAY, PORT_BY_CONNECTION, VIP, VIRTUAL_MAC
from tests.lab.conftest import MakeFarm
from tests.lab.reloads import DELIVERIES, Edit, file_of, reload, replaced, rewrite, wait_in_force
from tests.lab.traffic import curl
from tests.support.lab.delivery import make_neighbour, url_of
from tests.support.lab.neighbours import known_mac
from tests.support.lab.reload import (
    nobody_notices,
)

pytestmark = [pytest.mark.root, pytest.mark.lab]

NODES = ["node1", "node2", "node3"]


@pytest.fixture(scope="module")
def farm(module_farm: MakeFarm) -> Farm:
    return module_farm()


def in_a_group(text: str) -> str:
    """The rules of port 80 get buckets and weights of their own."""
    return text.replace("port = 80\n", 'port = 80\ngroup = "web"\n') + '\n[[group]]\nname = "web"\n'


def with_a_port(text: str) -> str:
    return f'{text}\n[[rule]]\nname = "more"\nvip = "{VIP}"\nprotocol = "tcp"\nport = 8088\n'


CHANGES: dict[str, Edit] = {
    "a weight": replaced('[[member]]\nname = "node2"\n', '[[member]]\nname = "node2"\nweight = 50\n'),
    "an affinity": replaced('affinity = "client-ip"\n', 'affinity = "client-ip-port"\n'),
    "a group": in_a_group,
    "a port": with_a_port,
    "the timing": replaced('timing = "default"', 'timing = "fast"'),
    "the voters": replaced("[farm]\n", '[farm]\nvoters = ["node1"]\n'),
}


@pytest.mark.parametrize("what", CHANGES)
@pytest.mark.rotates(2)
def test_nobody_notices_a_reload_of(farm: Farm, what: str) -> None:
    rewrite(farm, NODES, CHANGES[what])
    with nobody_notices(farm):
        reload(farm, NODES)


@pytest.mark.rotates(2, group="variants")
def test_nobody_notices_a_new_port_that_one_firewall_blocks_for_a_while(farm: Farm) -> None:
    def misses(node: str, silent: str) -> bool:
        return any(f"from {silent} on UDP port 4900" in one["text"] for one in farm.status(node)["problems"])

    firewall = "table inet closed { chain input { type filter hook input priority 0; udp dport 4900 drop; }; }"
    assert farm.lab.exec("node3", ["nft", firewall]).returncode == 0
    rewrite(farm, NODES, replaced("[farm]\n", "[farm]\nport = 4900\n"))
    with nobody_notices(farm):
        reload(farm, NODES)
        farm.wait("both sides say so", lambda: misses("node1", "node3") and misses("node3", "node1 and node2"))
        assert farm.lab.exec("node3", ["nft", "delete table inet closed"]).returncode == 0


@pytest.mark.rotates(2, group="variants")
def test_a_node_that_has_all_answers_on_a_new_port_names_those_that_wait(farm: Farm) -> None:
    def steps() -> str:
        """Earlier tests may have left rules without a service. The advice for those names `apply`, too."""
        problems = farm.status("node1")["problems"]
        return " ".join(one["next_step"] for one in problems if "is not in force" in one["text"])

    rule = "ip saddr 10.77.0.12 udp dport 4901 drop"
    firewall = f"table inet closed {{ chain input {{ type filter hook input priority 0; {rule}; }}; }}"
    assert farm.lab.exec("node3", ["nft", firewall]).returncode == 0
    rewrite(farm, NODES, lambda text: text.replace("port = 4900\n", "").replace("[farm]\n", "[farm]\nport = 4901\n"))
    with nobody_notices(farm):
        reload(farm, NODES)
        farm.wait("node1 says so", lambda: "on that port. See `farmctl status` on node2 and node3" in steps())
        assert "farmctl apply" not in steps()
        assert farm.lab.exec("node3", ["nft", "delete table inet closed"]).returncode == 0


@pytest.mark.rotates(2, group="variants")
def test_nobody_notices_another_delivery(farm: Farm) -> None:
    """Neighbours know the virtual MAC, then one node, then the virtual MAC again, or still that node."""
    nodes = {farm.lab.plan.host(node).links[0].mac for node in NODES}
    flood, directed = DELIVERIES["flood"], DELIVERIES["directed"]
    with nobody_notices(farm, moves=True):
        before = farm.status("node1")["config_hash"]
        rewrite(farm, NODES, replaced(flood, directed))
        reload(farm, NODES)
        wait_in_force(farm, NODES, before)
        farm.wait("client1 knows a node", lambda: known_mac(farm, "client1", VIP) in nodes)
        before = farm.status("node1")["config_hash"]
        # With something new, or nobody could tell this configuration from the first one.
        rewrite(farm, NODES, replaced(directed, f"{flood}drain_deadline_s = 1800\n"))
        reload(farm, NODES)
        wait_in_force(farm, NODES, before)
        farm.wait("client1 knows the virtual MAC", lambda: known_mac(farm, "client1", VIP) == VIRTUAL_MAC)
    make_neighbour(farm, "client1", VIP, "node1")
    assert {curl(farm, "client1", url_of(VIP, PORT_BY_CONNECTION))[1] for _ in range(30)} == set(NODES)


@pytest.mark.rotates(2, group="variants")
def test_nobody_notices_that_a_server_gets_another_address(farm: Farm) -> None:
    assert farm.lab.exec("node2", ["ip", "address", "add", "10.77.0.62/24", "dev", "eth0"]).returncode == 0
    rewrite(farm, NODES, replaced('"10.77.0.12"', '"10.77.0.62"'))
    with nobody_notices(farm):
        reload(farm, NODES)
    # Else the kernel deletes the new address, too: it is the second one of its network.
    for command in ("sysctl -qw net.ipv4.conf.eth0.promote_secondaries=1", "ip address delete 10.77.0.12/24 dev eth0"):
        assert farm.lab.exec("node2", command.split()).returncode == 0
    farm.wait_serving(NODES)


@pytest.mark.rotates(2, group="variants")
def test_nobody_notices_another_hash_key_and_new_keys_on_one_server_after_the_other(farm: Farm) -> None:
    ring = KeyRing.parse(file_of(farm, "node1", "farm.key").read_text(), Path("farm.key"))
    new = replace(ring, hash_key=bytes(range(16)), keys={**ring.keys, 2: bytes(range(32))})
    with nobody_notices(farm):
        for node in NODES:
            file_of(farm, node, "farm.key").write_text(new.render())
            reload(farm, [node])
            time.sleep(1)
    for node in NODES:
        file_of(farm, node, "farm.key").write_text(replace(new, active=2).render())
        reload(farm, [node])
    farm.wait_serving(NODES)


@pytest.mark.rotates(2, group="variants")
def test_nobody_notices_another_profile_of_a_farm_of_two(make_farm: MakeFarm) -> None:
    pair, nodes = make_farm(nodes=2), NODES[:2]
    said = {"exclusive": 'profile = "exclusive"', "available": f'profile = "available"\ngateway = "{GATEWAY}"'}
    for old, new in (("exclusive", "available"), ("available", "exclusive")):
        rewrite(pair, nodes, replaced(said[old], said[new]))
        with nobody_notices(pair):
            reload(pair, nodes)
        assert {pair.status(node)["profile"] for node in nodes} == {new}
