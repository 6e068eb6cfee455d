# SPDX-License-Identifier: Apache-2.0
"""Others change a node's host, or its service dies: clients are served all the same, or `status` says first why not."""

from __future__ import annotations

import shutil
import signal
import socket
import subprocess
import sys
import time
from contextlib import closing
from functools import partial

import pytest

from farmd.cluster.engine.unattended import HANG_S
from farmd.cluster.filter import tables
from farmd.cluster.filter.generations import Generations
from farmd.config.farm import reader
from farmd.config.farm.values import Delivery, Profile
from farmd.host.net import interfaces
from farmd.lab import netns, render
from farmd.lab.connections import Connections
from farmd.lab.farm import Farm
from farmd.lab.netns import ProcessRole
from farmd.lab.plan import PORT_BY_ADDRESS, PORT_BY_CONNECTION, VIP, VIP6, VIRTUAL_MAC
from farmd.model.cluster.buckets import BUCKETS
from farmd.model.network.rules import Address
from tests.lab.builds import edit
from tests.lab.conftest import MakeFarm
from tests.lab.filters import filters_of
from tests.lab.reloads import file_of, reload, wait_in_force
from tests.lab.traffic import PATIENCE_S, curl, traffic
from tests.support.lab.delivery import url_of
from tests.support.lab.faults import NODES
from tests.support.lab.host import (
    ANNOUNCE,
    FORGE,
    everybody_is_served,
    has_told,
    move_to_a_bridge,
    on,
)

pytestmark = [pytest.mark.root, pytest.mark.lab]


def wait_first_problem(farm: Farm, node: str, words: str):
    """Return the first problem of `node`, once it has these words."""
    first = []

    def is_first() -> bool:
        first[:] = farm.status(node)["problems"][:1]
        return any(words in one["text"] for one in first)

    farm.wait(f"the first problem of {node} says {words!r}", is_first)
    return first[0]


def stop_nginx(farm: Farm, node: str) -> None:
    """Its service is dead; farmd is well."""
    namespace = farm.lab.plan.host(node).namespace
    for process in netns.processes(namespace):
        if process.part is ProcessRole.NGINX:
            netns.send_signal(namespace, process, signal.SIGKILL)


def test_vips_that_vanish_come_back(calm_farm: Farm) -> None:
    with Connections(calm_farm.lab.plan, 30) as connections:
        before = connections.tally()
        last = calm_farm.last_event("node2")
        on(calm_farm, "node2", "ip", "addr", "del", f"{VIP}/32", "dev", "lo")
        on(calm_farm, "node2", "ip", "addr", "del", f"{VIP6}/128", "dev", "lo")
        calm_farm.wait("everybody is served", lambda: everybody_is_served(calm_farm))
        calm_farm.wait("farmd says so", lambda: bool(calm_farm.first_event("node2", "host.mended", after=last)))
        assert connections.tally().since(before).whole


@pytest.mark.parametrize("lost", ["vip", "filter"])
@pytest.mark.rotates(3, group="own farm")
def test_a_node_whose_vip_or_filter_vanishes_while_its_farmd_hangs_hands_over_soon(
    make_farm: MakeFarm, lost: str
) -> None:
    farm = make_farm()
    farm.lab.freeze("node2", [ProcessRole.DAEMON])
    time.sleep(4)
    assert farm.buckets("node1")["node2"] > 0
    if lost == "vip":
        on(farm, "node2", "ip", "addr", "del", f"{VIP}/32", "dev", "lo")
    else:
        shutil.rmtree(farm.lab.plan.pins / "node2")
    farm.wait(
        "node2 owns nothing", lambda: farm.buckets("node1")["node2"] == 0, seconds=HANG_S - 6
    )  # Before the hang alone would do it.
    farm.wait("node1 says why", lambda: "farmd does not run there" in str(farm.status("node1")["problems"]))
    assert {curl(farm, "client1", url_of(VIP, PORT_BY_CONNECTION))[1] for _ in range(20)} == {"node1", "node3"}
    farm.lab.thaw("node2", [ProcessRole.DAEMON])
    farm.wait("everybody is served", lambda: farm.buckets("node1")["node2"] > 0 and everybody_is_served(farm))


@pytest.mark.rotates(3, group="shared farm")
def test_a_filter_that_vanishes_comes_back(calm_farm: Farm) -> None:
    """It ends with its pins, as when somebody tidies /sys/fs/bpf."""
    pins = calm_farm.lab.plan.pins / "node2"
    names = {pin.name for pin in pins.iterdir() if not pin.name.startswith("qdisc-")}
    last = calm_farm.last_event("node2")
    shutil.rmtree(pins)
    calm_farm.wait("farmd says so", lambda: bool(calm_farm.first_event("node2", "host.mended", after=last)))
    calm_farm.wait("everybody is served", lambda: everybody_is_served(calm_farm))
    assert {pin.name for pin in pins.iterdir()} == names, "the next engine needs them"


@pytest.mark.rotates(3, group="shared farm")
def test_settings_that_keep_a_host_quiet_are_mended(calm_farm: Farm) -> None:
    """Or it tells neighbours its own MAC address for the VIP, and they send it everybody's packets."""
    names = [f"net.ipv4.conf.{name}.{key}" for name in ("all", "eth0") for key in ("arp_ignore", "arp_announce")]
    before = on(calm_farm, "node2", "sysctl", *names)
    on(calm_farm, "node2", "sysctl", "-w", *(f"{name}=0" for name in names))
    calm_farm.wait("they are back", lambda: on(calm_farm, "node2", "sysctl", *names) == before)


@pytest.mark.rotates(3, group="shared farm")
def test_another_mac_address_is_followed(calm_farm: Farm) -> None:
    """A bond takes another one when it loses the interface that its address came from."""
    mac = calm_farm.lab.plan.host("node2").links[0].mac_text
    with Connections(calm_farm.lab.plan, 30) as connections:
        before = connections.tally()
        for address in ("02:fa:00:01:00:77", mac):
            on(calm_farm, "node2", "ip", "link", "set", "eth0", "address", address)
            time.sleep(1.5)
            calm_farm.wait("everybody is served", lambda: everybody_is_served(calm_farm))
        assert connections.tally().since(before).whole


@pytest.mark.rotates(3, group="own farm")
def test_a_node_that_cannot_have_a_vip_hands_over(make_farm: MakeFarm) -> None:
    farm = make_farm()
    on(farm, "node2", "sh", "-c", "echo 1 > /proc/sys/net/ipv6/conf/lo/disable_ipv6")
    farm.wait("node2 owns nothing", lambda: farm.buckets("node1")["node2"] == 0, seconds=PATIENCE_S)
    assert wait_first_problem(farm, "node2", str(VIP6))["severity"] == "error"
    assert {curl(farm, "client1", url_of(VIP6, PORT_BY_CONNECTION))[1] for _ in range(20)} == {"node1", "node3"}
    on(farm, "node2", "sh", "-c", "echo 0 > /proc/sys/net/ipv6/conf/lo/disable_ipv6")
    farm.wait_serving(NODES, seconds=PATIENCE_S)
    farm.wait("everybody is served", lambda: everybody_is_served(farm))
    farm.wait("nothing is wrong", lambda: not farm.status("node2")["problems"])


@pytest.mark.rotates(3, group="own farm")
def test_a_node_without_its_default_route_hands_over_but_the_last_one_serves_on(make_farm: MakeFarm) -> None:
    farm = make_farm()
    gateway = "10.77.0.201"
    for node in NODES:
        on(farm, node, "ip", "route", "add", "default", "via", gateway)
        edit(file_of(farm, node), "[farm]\n", f'[farm]\ngateway = "{gateway}"\n')
    before = farm.status("node1")["config_hash"]
    reload(farm, NODES)
    wait_in_force(farm, NODES, before)
    farm.wait_serving(NODES, seconds=PATIENCE_S)
    time.sleep(2)  # farmd must have seen the route.
    on(farm, "node2", "ip", "route", "del", "default")
    farm.wait("node2 owns nothing", lambda: farm.buckets("node1")["node2"] == 0, seconds=PATIENCE_S)
    wait_first_problem(farm, "node2", "default route")
    for node in ("node1", "node3"):
        on(farm, node, "ip", "route", "del", "default")
        farm.wait("it says so", partial(has_told, farm, node, "host.trouble"), seconds=PATIENCE_S)
    time.sleep(2)
    assert [curl(farm, "client1", url_of(VIP, PORT_BY_CONNECTION))[0] for _ in range(20)] == [0] * 20
    for node in NODES:
        on(farm, node, "ip", "route", "add", "default", "via", gateway)
    farm.wait_serving(NODES, seconds=PATIENCE_S)


@pytest.mark.rotates(3, group="own farm")
def test_an_interface_that_is_made_again_is_filtered(make_farm: MakeFarm) -> None:
    farm = make_farm()
    plan = farm.lab.plan
    node = plan.host("node3")
    netns.ip_batch(plan.switch, f"link del {node.links[0].port}\n")
    farm.wait("node3 owns nothing", lambda: farm.buckets("node1")["node3"] == 0, seconds=PATIENCE_S)
    netns.ip_batch(plan.switch, render.cable_batch(plan, [node]))
    netns.ip_batch(node.namespace, render.host_batch(node))
    farm.wait_serving(NODES, seconds=PATIENCE_S)
    with traffic(farm):
        farm.wait("everybody is served", lambda: everybody_is_served(farm))
    assert list(filters_of(farm, "node3")) == ["eth0"]


@pytest.mark.rotates(3, group="own farm")
def test_an_interface_with_another_name_is_followed_where_farm_toml_names_none(make_farm: MakeFarm) -> None:
    farm = make_farm()
    edit(file_of(farm, "node3"), 'interfaces = ["eth0"]', "")
    farm.lab.api("node3").reload()
    farm.wait("farmd has started again", lambda: bool(farm.first_event("node3", "engine.found", after=0)))
    on(farm, "node3", "ip", "link", "set", "eth0", "down")
    farm.wait("node3 owns nothing", lambda: farm.buckets("node1")["node3"] == 0, seconds=PATIENCE_S)
    for words in ("eth0 name lan0", "lan0 up"):
        on(farm, "node3", "ip", "link", "set", *words.split())
    farm.wait_serving(NODES, seconds=PATIENCE_S)


@pytest.mark.rotates(3, group="own farm")
def test_a_node_follows_its_address_to_a_bridge_and_takes_over_there(make_farm: MakeFarm) -> None:
    """Of two nodes, the survivor must hear its gateway. A socket on the bridge's port would not."""
    farm = make_farm(nodes=2, profile=Profile.AVAILABLE)

    move_to_a_bridge(farm, "node1")

    assert list(filters_of(farm, "node1")) == ["br1"]
    farm.wait_serving(["node1", "node2"], seconds=PATIENCE_S)
    farm.lab.link_down("node2")
    farm.wait("node1 has all buckets", lambda: farm.buckets("node1")["node1"] == BUCKETS, seconds=PATIENCE_S)
    assert {curl(farm, "client1", url_of(vip, PORT_BY_CONNECTION)) for vip in (VIP, VIP6) * 10} == {(0, "node1")}


@pytest.mark.rotates(3, group="own farm")
def test_a_node_whose_filter_misses_frames_gives_its_clients_away(make_farm: MakeFarm) -> None:
    """Its filter no longer knows the interface, as when a driver gives frames the index of another device."""
    farm = make_farm()
    config = reader.load(file_of(farm, "node3"))
    known = netns.in_namespace(farm.lab.plan.host("node3").namespace, partial(interfaces.facts, ["eth0"]))

    def codes() -> list[str]:
        return [one["code"] for one in farm.status("node3")["problems"]]

    with closing(Generations.open(config.pin_dir)) as filter_:
        filter_.update_interfaces(tables.encode(config, bytes(16), []))
        farm.wait("node3 owns nothing", lambda: farm.buckets("node1")["node3"] == 0, seconds=PATIENCE_S)
        farm.wait("it says why", lambda: "filter-bypassed" in codes())
        filter_.update_interfaces(tables.encode(config, bytes(16), known))
    farm.wait_serving(NODES, seconds=60)
    farm.wait("the problem is gone", lambda: "filter-bypassed" not in codes())

    on(farm, "node3", "tc", "qdisc", "del", "dev", "eth0", "clsact")
    show = ["tc", "filter", "show", "dev", "eth0", "egress"]
    farm.wait("the fence is back", lambda: "farm_fence" in on(farm, "node3", *show))


@pytest.mark.rotates(3, group="own farm")
def test_a_node_in_a_bridge_with_another_mac_address_is_no_other_host(make_farm: MakeFarm) -> None:
    """Its filter answers for the VIPs first at the port's MAC address, and then at the bridge's."""
    farm = make_farm(delivery=Delivery.DIRECTED)
    node = farm.lab.plan.host("node2")

    def named() -> set[str]:
        return {event["text"][-17:] for event in farm.events("node1") if event["type"] == "vip.claimed"}

    def let_node1_find(rival: str) -> str:
        """Returns the rival's MAC address, just after node1 has asked the network who has the VIP."""
        mac = farm.lab.plan.host(rival).links[0].mac_text
        on(farm, rival, "ip", "address", "add", f"{VIP}/32", "dev", "eth0")
        farm.wait(f"node1 names {rival}", lambda: mac in named(), seconds=60)
        return mac

    for other in ("node1", "node3"):  # Only the owner of the asker's bucket answers.
        farm.lab.api("node2").drain(other)
    first = let_node1_find("client1")
    commands = ["link add br1 address 02:00:00:00:aa:01 up type bridge", "address flush dev eth0"]
    commands += ["link set eth0 master br1"]
    commands += [f"address add {one} dev br1{' nodad' * (one.version == 6)}" for one in node.addresses]
    netns.ip_batch(node.namespace, "\n".join(commands) + "\n")
    second = let_node1_find("client2")
    assert named() == {first, second}


CLONE = """
import socket, sys, time
from pathlib import Path
from farmd.cluster.engine.config_store import KeyedConfig
from farmd.cluster.engine.net.wire import Channel
from farmd.cluster.protocol.values.messages import Macs
from farmd.config.farm.keyring import KeyRing
known = KeyedConfig.load(Path(sys.argv[1]))
config, ring = known.config, known.ring if sys.argv[2] == "with the key" else KeyRing.new()
channel, wire = Channel(ring, config.farm, config.me.id, 7, frozenset()), socket.socket(type=socket.SOCK_DGRAM)
for _ in range(60):
    wire.sendto(channel.seal(Macs(()))[0], (str(config.members[0].addresses[0]), config.port))
    time.sleep(0.1)
"""


@pytest.mark.rotates(3, group="own farm")
def test_a_clone_at_another_address_is_named_and_a_stranger_without_the_key_is_not(make_farm: MakeFarm) -> None:
    farm = make_farm()
    on(farm, "client2", sys.executable, "-c", CLONE, str(file_of(farm, "node2")), "without the key")
    assert not farm.status("node1")["problems"]
    view = farm.status("node1")["view"]  # Not earlier: a new farm's first view is followed by a second at once.
    on(farm, "client2", sys.executable, "-c", CLONE, str(file_of(farm, "node2")), "with the key")
    (problem,) = farm.status("node1")["problems"]
    assert problem["text"].startswith(f"{farm.lab.plan.host('client2').addresses[0].ip} sends as node2, ")
    assert "which has 10.77.0.12" in problem["text"]
    assert [one["text"] for one in farm.events("node1") if one["type"] == "member.cloned"] == [problem["text"]]
    assert farm.status("node1")["view"] == view
    farm.wait("it is gone", lambda: not farm.status("node1")["problems"])


@pytest.mark.rotates(3, group="own farm")
def test_a_dead_service_is_the_first_problem(make_farm: MakeFarm) -> None:
    farm = make_farm()
    node = farm.lab.plan.host("node1")
    farm.wait("each rule is served", lambda: all(one["served"] for one in farm.status("node1")["services"]))
    stop_nginx(farm, "node1")
    farm.wait("a service is missed", lambda: not farm.status("node1")["services"][0]["served"])
    assert wait_first_problem(farm, "node1", "nothing listens on web4-80, ")["severity"] == "error"
    api = farm.lab.plan.home(node) / "api.sock"
    shown = subprocess.run(
        [sys.executable, "-m", "farmd.interfaces.cli", "--socket", str(api), "status", "--check"],
        capture_output=True,
        text=True,
        check=False,
    )
    assert shown.returncode == 3
    assert "NOT HEALTHY: " in shown.stdout
    farm.lab.start("node1")
    farm.wait("it is served again", lambda: not farm.status("node1")["problems"])


@pytest.mark.rotates(3, group="shared farm")
def test_a_host_that_has_the_virtual_mac_is_named(calm_farm: Farm) -> None:
    mac = calm_farm.lab.plan.host("client2").links[0].mac_text
    try:
        on(calm_farm, "client2", "ip", "link", "set", "eth0", "address", VIRTUAL_MAC.hex(":"))
        calm_farm.lab.exec("client2", ["ping", "-c1", "-W1", "10.77.0.253"])  # nobody is there: asked for by broadcast
        address = calm_farm.lab.plan.host("client2").addresses[0].ip
        wait_first_problem(calm_farm, "node1", f"{address} sends from the cluster's virtual MAC")
    finally:
        on(calm_farm, "client2", "ip", "link", "set", "eth0", "address", mac)


@pytest.mark.rotates(3, group="shared farm")
def test_one_frame_from_the_virtual_mac_keeps_nobody_out(calm_farm: Farm) -> None:
    """The switch brings that address to one port from then on, so the farm moves to another one."""
    farm, mac = calm_farm, VIRTUAL_MAC.hex(":")
    switch = netns.enter(farm.lab.plan.switch, ["bridge", "fdb", "show"])
    on(farm, "client2", sys.executable, "-c", FORGE, VIRTUAL_MAC.hex())
    farm.wait("node1 says so", lambda: f"virtual MAC: VIPs are at {mac[:-1]}" in str(farm.status("node1")["problems"]))
    farm.wait("everybody is served", lambda: everybody_is_served(farm))
    (learned,) = (line for line in netns.tool(switch, subject="switch").splitlines() if line.startswith(mac))
    port = learned.split()[2]
    netns.tool(
        netns.enter(farm.lab.plan.switch, ["bridge", "fdb", "del", mac, "dev", port, "master"]), subject="switch"
    )
    farm.wait("VIPs are back", lambda: "VIPs are at" not in str(farm.status("node1")["problems"]))
    farm.wait("everybody is served there, too", lambda: everybody_is_served(farm))


@pytest.mark.rotates(3, group="shared farm")
def test_another_host_that_has_a_vip_is_named(calm_farm: Farm) -> None:
    try:
        on(calm_farm, "client2", "ip", "address", "add", f"{VIP}/32", "dev", "eth0")
        mac = calm_farm.lab.plan.host("client2").links[0].mac_text
        named = f"another host has {VIP}, too, and takes clients: {mac}"

        def is_named() -> bool:
            return named in [problem["text"] for problem in calm_farm.status("node1")["problems"]]

        calm_farm.wait("node1 names it", is_named, seconds=40)
    finally:
        on(calm_farm, "client2", "ip", "address", "del", f"{VIP}/32", "dev", "eth0")


@pytest.mark.parametrize("vip", [VIP, VIP6])
@pytest.mark.rotates(3, group="shared farm")
def test_another_host_that_announces_a_vip_once_is_named(calm_farm: Farm, vip: Address) -> None:
    """It has no such address, so it answers nobody who asks for it; but neighbours believe it."""
    mac = bytes([2, 0, 0, 0, 0xBE, vip.version])
    on(calm_farm, "client2", sys.executable, "-c", ANNOUNCE, mac.hex(), str(vip))
    named = f"another host has {vip}, too, and takes clients: {mac.hex(':')}"
    for node in ("node1", "node2"):
        calm_farm.wait(
            f"{node} names it",
            lambda n=node: named in [problem["text"] for problem in calm_farm.status(n)["problems"]],  # type: ignore[misc]
            seconds=10,
        )


STEAL = """
import socket, sys, time
from ipaddress import ip_address
from farmd.host.frames.neighbour import announcement
wire = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
wire.bind(("eth0", 0))
for _ in range(4):
    for address in sys.argv[1:]:
        wire.send(announcement(b"\\2\\0\\0\\0\\xbe\\1", ip_address(address)))
    time.sleep(1)
"""


@pytest.mark.rotates(3, group="shared farm")
def test_who_takes_the_servers_own_addresses_does_not_silence_them(calm_farm: Farm) -> None:
    """Their kernels believe him, and send him what is for other servers: heartbeats, too."""
    farm = calm_farm
    last = {node: farm.last_event(node) for node in NODES}
    own = [str(farm.lab.plan.host(node).addresses[0].ip) for node in NODES]
    on(farm, "client2", sys.executable, "-c", STEAL, *own)
    for node in NODES:
        seen = {event["type"] for event in farm.events(node, after=last[node])}
        assert not seen & {"lease.lost", "view.started", "member.failed"}
        assert "address.claimed" in seen


REDIRECT = """table inet web {
  chain in { type nat hook prerouting priority -100; tcp dport { 80, 81 } redirect to :9080; }
  chain out { type nat hook output priority -100; tcp dport { 80, 81 } redirect to :9080; }
}"""


@pytest.mark.rotates(3, group="own farm")
def test_a_service_behind_nat_is_no_dead_one_and_a_drain_keeps_its_connections(make_farm: MakeFarm) -> None:
    farm = make_farm(clients=1, client_addresses=50)  # So many that node1 has one of them.
    node, client = farm.lab.plan.host("node1"), farm.lab.plan.host("client1")
    stop_nginx(farm, "node1")
    farm.wait("a service is missed", lambda: not farm.status("node1")["services"][0]["served"])
    netns.start_detached(
        node.namespace,
        [sys.executable, "-m", "http.server", "--bind", "::", "9080"],
        log=farm.lab.plan.home(node) / "w",
    )
    netns.nft(node.namespace, REDIRECT)
    farm.wait("each rule is served", lambda: all(one["served"] for one in farm.status("node1")["services"]), seconds=40)
    farm.wait("node1 has clients again", lambda: farm.buckets("node1")["node1"] > 0, seconds=60)
    mine = next(
        one.ip
        for one in client.addresses
        if one.version == 4 and farm.lab.api("node1").explain(str(one.ip)).data["owner"] == "node1"
    )
    place = (str(VIP), PORT_BY_ADDRESS)
    opened = netns.in_namespace(
        client.namespace, lambda: socket.create_connection(place, timeout=5, source_address=(str(mine), 0))
    )
    with opened:
        farm.lab.api("node1").drain("node1")
        farm.wait("node1 is drained", lambda: farm.buckets("node2")["node1"] == 0)
        farm.wait("it is counted", lambda: farm.connections("node2")["node1"] == 1)
        opened.sendall(b"GET / HTTP/1.0\r\n\r\n")
        assert opened.recv(100).startswith(b"HTTP/1.0 200")
    farm.wait("it has ended", lambda: farm.connections("node2")["node1"] == 0, seconds=30)
