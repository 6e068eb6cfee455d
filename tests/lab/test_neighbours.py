# SPDX-License-Identifier: Apache-2.0
"""Neighbours that know a VIP from before the farm: from a single server, from keepalived, from another delivery."""

from __future__ import annotations

import sys
import time
from functools import partial

import pytest

from farmd.config.farm.values import Delivery
from farmd.lab import netns
from farmd.lab.farm import Farm
from farmd.lab.netns import ProcessRole
from farmd.lab.plan import PORT_BY_CONNECTION, VIP, VIP6, VIRTUAL_MAC
from farmd.model.network.rules import Address
from tests.lab.conftest import MakeFarm
from tests.lab.reloads import reload, replaced, rewrite, wait_in_force
from tests.lab.traffic import PATIENCE_S, curl
from tests.support.lab.delivery import counted, url_of
from tests.support.lab.faults import NODES
from tests.support.lab.host import ANNOUNCE, FORGE, everybody_is_served, has_told, on
from tests.support.lab.neighbours import (
    known_mac,
)

pytestmark = [pytest.mark.root, pytest.mark.lab]

OLD_SERVER = bytes.fromhex("02fa0000beef")
"""Nobody has this MAC address any more."""
NEW_VIP = "10.77.0.101"


def believe(farm: Farm, client: str, vip: Address | str, mac: bytes) -> None:
    """Let a client's kernel know `vip` at `mac`, as from an answer that it got."""
    entry = ["ip", "neigh", "replace", str(vip), "lladdr", mac.hex(":"), "dev", "eth0", "nud", "reachable"]
    done = farm.lab.exec(client, entry)
    assert done.returncode == 0, done


@pytest.mark.parametrize("delivery", [Delivery.FLOOD, Delivery.MULTICAST, Delivery.DIRECTED])
@pytest.mark.rotates(2, group="variants")
def test_a_farm_that_starts_takes_its_vips_over(make_farm: MakeFarm, delivery: Delivery) -> None:
    """One client knows the VIPs at a server that is gone, the other at one that is a node of the farm now."""
    farm = make_farm(delivery=delivery)
    for node in NODES:
        farm.lab.kill(node)
    for vip in (VIP, VIP6):
        believe(farm, "client1", vip, OLD_SERVER)
        believe(farm, "client2", vip, farm.lab.plan.host("node2").links[0].mac)
    for node in NODES:
        farm.lab.start(node)
    farm.wait_serving(NODES, seconds=PATIENCE_S)
    now = farm.lab.plan.virtual_mac or farm.lab.plan.host("node1").links[0].mac
    for client in ("client1", "client2"):
        for vip in (VIP, VIP6):
            farm.wait(f"{client} knows {vip}", lambda c=client, v=vip: known_mac(farm, c, v) == now)  # type: ignore[misc]
            assert [curl(farm, client, url_of(vip, PORT_BY_CONNECTION))[0] for _ in range(10)] == [0] * 10
    assert sum(counted(farm, node, "accept-claim") for node in NODES) == 0, "the farm contradicts itself"


@pytest.mark.rotates(2, group="variants")
def test_a_vip_that_a_reload_adds_is_taken_over(make_farm: MakeFarm) -> None:
    farm = make_farm()
    believe(farm, "client1", NEW_VIP, OLD_SERVER)
    for node in NODES:
        file = farm.lab.plan.home(farm.lab.plan.host(node)) / "farm.toml"
        rule = f'[[rule]]\nname = "new"\nvip = "{NEW_VIP}"\nprotocol = "tcp"\nport = {PORT_BY_CONNECTION}\n'
        file.write_text(f'{file.read_text()}\n[[vip]]\naddress = "{NEW_VIP}"\n\n{rule}')
        farm.lab.api(node).reload()
    farm.wait("all have the VIP", lambda: all(NEW_VIP in farm.status(node)["vips"] for node in NODES), seconds=60)
    now = farm.lab.plan.virtual_mac
    farm.wait("client1 knows the new VIP", lambda: known_mac(farm, "client1", NEW_VIP) == now)
    assert curl(farm, "client1", f"http://{NEW_VIP}:{PORT_BY_CONNECTION}/")[0] == 0


@pytest.mark.rotates(2, group="variants")
def test_neighbours_are_corrected_while_the_lowest_nodes_farmd_is_stopped(make_farm: MakeFarm) -> None:
    """That node's engine still speaks for the farm, but nobody tells it of a claim or of a move."""
    farm = make_farm()
    time.sleep(2)  # The announcements of the first view are over by then.
    farm.lab.freeze("node1", [ProcessRole.DAEMON])
    believe(farm, "client1", VIP, OLD_SERVER)
    on(farm, "client2", sys.executable, "-c", ANNOUNCE, OLD_SERVER.hex(), str(VIP))
    farm.wait("the claim is answered", lambda: known_mac(farm, "client1", VIP) == VIRTUAL_MAC, seconds=4)
    time.sleep(2)  # The rounds of that answer must not announce the move.
    on(farm, "client2", sys.executable, "-c", FORGE, VIRTUAL_MAC.hex())
    spare = VIRTUAL_MAC[:5] + bytes([VIRTUAL_MAC[5] ^ 1])
    farm.wait("the move is announced", lambda: known_mac(farm, "client1", VIP) == spare, seconds=7)
    farm.lab.thaw("node1")


def all_are_answered(farm: Farm) -> bool:
    """By any node: on a busy machine a node whose farmd is frozen may give its clients away meanwhile."""
    return all(curl(farm, "client1", url_of(vip, PORT_BY_CONNECTION), "-m", "3")[0] == 0 for vip in (VIP, VIP6) * 10)


def waits_for_others(farm: Farm, node: str) -> bool:
    return any(f"{node} is not in force" in problem["text"] for problem in farm.status("node3")["problems"])


def change_a_weight_and_keep_two_daemons(farm: Farm) -> None:
    """farmd starts again for the new configuration, and then mends the filter. On node1 and node2 it cannot."""
    before = farm.status("node3")["config_hash"]
    rewrite(farm, NODES, replaced('[[member]]\nname = "node2"\n', '[[member]]\nname = "node2"\nweight = 150\n'))
    for node in ("node1", "node2"):
        reload(farm, [node])
        farm.wait("its engine offers the change", partial(waits_for_others, farm, node))
        farm.lab.freeze(node, [ProcessRole.DAEMON])
    reload(farm, ["node3"])
    wait_in_force(farm, ["node3"], before)


@pytest.mark.rotates(2, group="variants")
def test_a_new_configuration_keeps_the_mac_address_that_a_node_has_now(make_farm: MakeFarm) -> None:
    farm = make_farm()
    on(farm, "node2", "ip", "link", "set", "eth0", "address", "02:fa:00:01:00:77")
    farm.wait("farmd has followed", lambda: has_told(farm, "node2", "host.mended"))
    change_a_weight_and_keep_two_daemons(farm)
    assert all_are_answered(farm)


@pytest.mark.rotates(2, group="variants")
def test_a_new_configuration_leaves_the_vips_at_the_spare_mac(make_farm: MakeFarm) -> None:
    farm = make_farm()
    on(farm, "client2", sys.executable, "-c", FORGE, VIRTUAL_MAC.hex())
    farm.wait("all have moved", lambda: all(has_told(farm, node, "virtual-mac.moved") for node in NODES))
    farm.wait("everybody is served", lambda: everybody_is_served(farm))
    change_a_weight_and_keep_two_daemons(farm)
    assert all_are_answered(farm), "the engine has announced the usual MAC"
    on(farm, "client1", "ip", "neigh", "flush", "all")
    assert all_are_answered(farm), "the filter has answered with the usual MAC"


@pytest.mark.rotates(2, group="variants")
def test_a_mac_address_that_changed_while_farmd_was_stopped_is_announced(make_farm: MakeFarm) -> None:
    farm = make_farm(delivery=Delivery.DIRECTED)
    time.sleep(2)  # The announcements of the first view are over by then.
    believe(farm, "client1", VIP, farm.lab.plan.host("node2").links[0].mac)
    farm.lab.stop("node2")
    namespace = farm.lab.plan.host("node2").namespace
    farm.wait("farmd has ended", lambda: all(one.part is not ProcessRole.DAEMON for one in netns.processes(namespace)))
    new = bytes.fromhex("02fa00010077")
    on(farm, "node2", "ip", "link", "set", "eth0", "address", new.hex(":"))
    farm.lab.start("node2")
    nodes = {new, *(farm.lab.plan.host(node).links[0].mac for node in ("node1", "node3"))}
    farm.wait("client1 knows a node's present address", lambda: known_mac(farm, "client1", VIP) in nodes)
    farm.wait("everybody is served", lambda: everybody_is_served(farm))
