# SPDX-License-Identifier: Apache-2.0
"""Delivery external: HAProxy in front asks the health URLs and believes them; farmd filters nothing."""

from __future__ import annotations

import json
import signal
import subprocess
import threading
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from farmd.cluster.filter.kernel import xdp_presence
from farmd.config.farm.values import Delivery
from farmd.host.cgroups import ControlGroup
from farmd.host.net import interfaces
from farmd.lab import netns
from farmd.lab.farm import Farm
from farmd.lab.netns import ProcessRole
from farmd.lab.plan import PORT_BY_ADDRESS, PORT_BY_CONNECTION, VIP, VIP6
from farmd.model.network.rules import Address
from tests.lab.balanced import health, requests, used_by_balancer
from tests.lab.conftest import MakeFarm
from tests.lab.traffic import PATIENCE_S, curl
from tests.support.host.cgroups import remove_group
from tests.unit.fake_farmd import farmctl

pytestmark = [pytest.mark.root, pytest.mark.lab]

NODES = {"node1", "node2", "node3"}


@pytest.fixture(scope="module")
def farm(module_farm: MakeFarm) -> Farm:
    return module_farm(delivery=Delivery.EXTERNAL)


@pytest.fixture
def balanced(farm: Farm) -> Farm:
    """Three nodes behind HAProxy, all of them in use."""
    farm.wait_serving(NODES, seconds=60)
    wait_used(farm, NODES)
    return farm


def wait_used(farm: Farm, nodes: set[str]) -> None:
    farm.wait(f"HAProxy uses {sorted(nodes)}", lambda: used_by_balancer(farm) == nodes, seconds=PATIENCE_S)


def test_traffic_reaches_every_node_without_a_filter(balanced: Farm) -> None:
    for vip in (VIP, VIP6):
        host = f"[{vip}]" if vip.version == 6 else str(vip)
        answers = [curl(balanced, "client1", f"http://{host}:{PORT_BY_CONNECTION}/") for _ in range(9)]
        assert {status for status, _ in answers} == {0}
        assert {node for _, node in answers} == NODES
    for node in NODES:
        assert health(balanced, node) == (200, f"{node} takes new clients")
        assert health(balanced, node, f"/health/rule/{VIP}:80/tcp") == (200, f"{node} takes new clients")
        assert health(balanced, node, "/health/rule/no-such-rule")[0] == 404
        namespace = balanced.lab.plan.host(node).namespace
        (eth0,) = netns.in_namespace(namespace, lambda: interfaces.facts(["eth0"]))
        assert not netns.in_namespace(namespace, lambda eth0=eth0: xdp_presence(eth0.ifindex)).any  # type: ignore[misc]
        assert str(VIP) not in balanced.lab.exec(node, ["ip", "address"]).stdout
        assert not (balanced.lab.plan.pins / node).exists()
    status = balanced.status("node1")
    assert (status["delivery"], status["filter"]) == ("external", [])
    explained = balanced.lab.api("node1").explain("10.77.0.201", vip=str(VIP), vport=80).data
    assert (explained["owner"], explained["proof"]) == (None, None)
    assert "a load balancer outside decides" in explained["why"]


@pytest.mark.parametrize(("vip", "port"), [(VIP, PORT_BY_CONNECTION), (VIP6, PORT_BY_ADDRESS)], ids=["v4", "v6"])
@pytest.mark.rotates(1)
def test_a_drained_node_gets_no_new_client_and_no_request_fails(balanced: Farm, vip: Address, port: int) -> None:
    with requests(balanced, vip, port) as seen:
        balanced.wait("somebody answers", lambda: bool(seen.nodes(0)), seconds=PATIENCE_S)
        drained = sorted(seen.nodes(0))[0]
        balanced.lab.api("node1").drain(drained)
        wait_used(balanced, NODES - {drained})
        assert health(balanced, drained) == (503, f"{drained} is drained")
        out = time.monotonic()
        time.sleep(1)
        assert drained not in seen.nodes(out)
        balanced.lab.api("node1").ready(drained)
        wait_used(balanced, NODES)
        back = time.monotonic()
        balanced.wait("it answers again", lambda: drained in seen.nodes(back), seconds=PATIENCE_S)
        balanced.wait("enough requests were made", lambda: len(seen.made) > 50)
    assert seen.failed() == 0


def test_a_drain_waits_for_the_last_connection(balanced: Farm) -> None:
    url = f"http://{VIP}:{PORT_BY_CONNECTION}/stream"
    argv = balanced.lab.command("client1", ["curl", "-sS", "-o", "/dev/null", url])
    streams = [subprocess.Popen(argv) for _ in NODES]
    try:
        balanced.wait("node2 holds one", lambda: balanced.connections("node2")["node2"] == 1)
        balanced.lab.api("node1").drain("node2")
        wait_used(balanced, NODES - {"node2"})

        def state() -> str:
            return next(one["state"] for one in balanced.status("node1")["members"] if one["name"] == "node2")

        time.sleep(2)
        assert state() == "draining"
        assert [stream.poll() for stream in streams] == [None] * len(streams)
        for stream in streams:
            stream.terminate()
        balanced.wait("node2 is drained", lambda: state() == "drained")
        balanced.lab.api("node1").ready("node2")
    finally:
        for stream in streams:
            stream.kill()
            stream.wait()


@pytest.mark.parametrize(
    ("harm", "heal", "why"),
    [
        pytest.param(lambda lab: lab.kill("node2"), lambda lab: lab.start("node2"), "refused", id="farmd-killed"),
        pytest.param(
            lambda lab: lab.freeze("node2", [ProcessRole.ENGINE]),
            lambda lab: lab.thaw("node2", [ProcessRole.ENGINE]),
            "the membership engine on node2 does not answer",
            id="engine-frozen",
        ),
        pytest.param(
            lambda lab: [
                lab.cut(*pair) for other in ("node1", "node3") for pair in ((other, "node2"), ("node2", other))
            ],
            lambda lab: lab.heal(),
            "node2 has no lease",
            id="no-quorum",
        ),
    ],
)
@pytest.mark.rotates(1)
def test_a_node_that_cannot_prove_its_right_is_out(
    balanced: Farm, harm: Callable[[object], None], heal: Callable[[object], None], why: str
) -> None:
    with requests(balanced, VIP, PORT_BY_CONNECTION) as seen:
        harm(balanced.lab)
        wait_used(balanced, {"node1", "node3"})
        balanced.wait("it says why", lambda: why in health(balanced, "node2")[1])
        assert health(balanced, "node2")[0] in (0, 503)
        out = time.monotonic()
        time.sleep(1)
        assert seen.nodes(out) == {"node1", "node3"}
        heal(balanced.lab)
        wait_used(balanced, NODES)
        balanced.wait("enough requests were made", lambda: len(seen.made) > 50)
    assert seen.failed() == 0  # its nginx served what came meanwhile


def nginx_of(namespace: str) -> list[netns.Process]:
    return [process for process in netns.processes(namespace) if process.part is ProcessRole.NGINX]


@pytest.mark.rotates(2, group="variants")
def test_a_service_that_ended_takes_its_node_out(balanced: Farm) -> None:
    namespace = balanced.lab.plan.host("node3").namespace
    with requests(balanced, VIP, PORT_BY_CONNECTION) as seen:
        for process in nginx_of(namespace):
            netns.send_signal(namespace, process, signal.SIGKILL)
        balanced.wait("nginx is gone", lambda: not nginx_of(namespace), seconds=PATIENCE_S)
        gone = time.monotonic()  # what it was answering when it was killed is lost: no farm can bring that back
        wait_used(balanced, {"node1", "node2"})
        why = "rule web4-80: nothing on node3 listens on tcp port 80"
        balanced.wait("it says why", lambda: health(balanced, "node3") == (503, why))
        balanced.lab.start("node3")
        wait_used(balanced, NODES)
        balanced.wait("enough requests were made", lambda: len(seen.since(gone)) > 10)
    assert seen.failed(gone) == 0  # HAProxy tries another node when a connection is refused


@pytest.mark.rotates(2, group="variants")
def test_a_lost_link_takes_its_node_out(balanced: Farm) -> None:
    with requests(balanced, VIP, PORT_BY_CONNECTION) as seen:
        balanced.lab.link_down("node1")
        wait_used(balanced, {"node2", "node3"})
        out = time.monotonic()
        balanced.wait("the others answer", lambda: seen.nodes(out) == {"node2", "node3"}, seconds=PATIENCE_S)
        assert seen.failed(out) == 0
        balanced.lab.link_up("node1")
        wait_used(balanced, NODES)
        back = time.monotonic()
        balanced.wait("it answers again", lambda: "node1" in seen.nodes(back), seconds=PATIENCE_S)
    assert seen.failed(out) == 0


@pytest.mark.rotates(2, group="variants")
def test_a_reload_is_noticed_by_no_health_check(balanced: Farm) -> None:
    answers, end = [], threading.Event()

    def ask() -> None:
        while not end.is_set():
            answers.append(health(balanced, "node2", timeout_s=60))  # who asks in between waits for the new program
            end.wait(0.02)

    thread = threading.Thread(target=ask)
    thread.start()
    try:
        for _ in range(3):
            last = balanced.last_event("node2")
            balanced.lab.api("node2").reload()
            balanced.wait("it is back", lambda last=last: has_taken_over(balanced, "node2", last))  # type: ignore[misc]
    finally:
        end.set()
        thread.join()
    assert len(answers) >= 3
    assert set(answers) == {(200, "node2 takes new clients")}


@pytest.mark.rotates(2, group="variants")
def test_changing_to_a_filter_and_back(balanced: Farm) -> None:
    """Node by node is not meant to work in between; each node on its own must end up clean."""
    path = balanced.lab.plan.home(balanced.lab.plan.host("node1")) / "farm.toml"
    external, plan = path.read_text(), balanced.lab.plan
    flood = ["bridge", "link", "set", "dev", plan.host("node1").links[0].port, "flood", "on"]
    netns.tool(netns.enter(plan.switch, flood), subject=plan.switch)  # `reload` tests the switch.
    path.write_text(external.replace('delivery = "external"', 'delivery = "flood"'))
    balanced.lab.api("node1").reload()
    balanced.wait("the filter is on", lambda: bool(balanced.status("node1")["filter"]))
    assert f"{VIP}/32" in balanced.lab.exec("node1", ["ip", "address", "show", "lo"]).stdout
    balanced.wait(
        "its new engine hears the others",
        lambda: sum(member["state"] == "up" for member in balanced.status("node1")["members"]) >= 2,
    )
    path.write_text(external)
    balanced.lab.api("node1").reload()
    balanced.wait("the filter is off", lambda: not balanced.status("node1")["filter"])
    assert f"{VIP}/32" not in balanced.lab.exec("node1", ["ip", "address", "show", "lo"]).stdout
    assert "xdp" not in balanced.lab.exec("node1", ["ip", "link", "show", "eth0"]).stdout
    balanced.wait("it is healthy again", lambda: health(balanced, "node1")[0] == 200, seconds=PATIENCE_S)


@pytest.mark.rotates(2, group="variants")
def test_the_kernel_fences_a_database_whose_daemons_hang(make_farm: MakeFarm, tmp_path: Path) -> None:
    """The nodes of this lab share their files, so no real database can run: a program stands in its control group."""
    farm = make_farm(delivery=Delivery.EXTERNAL, clients=1, console=True)
    lab, homes = farm.lab, {node: farm.lab.plan.home(farm.lab.plan.host(node)) for node in sorted(NODES)}

    def fence_of(node: str) -> str:
        return lab.exec(node, ["tc", "filter", "show", "dev", "eth0", "egress"]).stdout

    def is_heard(sender: ControlGroup | None) -> bool:
        ping = ["ping", "-c1", "-W1", str(lab.plan.host("client1").addresses[0].ip)]
        return not lab.exec("node1", sender.command(ping) if sender else ping).returncode

    first = farm.last_event("node1")
    for node, home in homes.items():
        (home / "modules/db").mkdir(parents=True)
        pair = f'mode = "mirror"\nnodes = ["node1", "node2"]\ndirectories = ["{tmp_path}/no/db"]\n'
        (home / "modules/db/module.toml").write_text(pair)
        lab.api(node).reload()
    farm.wait("its two nodes have the fence", lambda: all(map(fence_of, ("node1", "node2"))), seconds=90)
    assert not fence_of("node3")
    memory = homes["node1"] / "state/modules/db/state.json"
    farm.wait("the module has begun", memory.exists, seconds=60)
    group = ControlGroup(f"db-{json.loads(memory.read_text())['group']}")
    group.make()
    try:
        before, last = fence_of("node1"), farm.last_event("node1")
        lab.api("node1").reload()
        farm.wait("it is back", lambda: has_taken_over(farm, "node1", last), seconds=60)
        assert fence_of("node1") == before
        told = [event["type"] for event in farm.events("node1", after=first)]
        assert (told.count("engine.succeeded"), told.count("engine.replaced")) == (1, 0), "it never left the farm"
        time.sleep(2)  # farmd looks for control groups each second.
        farm.wait("it is heard under the lease", lambda: is_heard(group))

        lab.freeze("node1")
        time.sleep(1)
        assert (is_heard(group), is_heard(None)) == (False, True)
        lab.thaw("node1")
        farm.wait("it is heard again", lambda: is_heard(group), seconds=60)
    finally:
        remove_group(group)
    where = ["--config", str(homes["node1"] / "farm.toml"), "--socket", str(lab.api("node1").path)]
    removed = farmctl("module", "remove", "db", "--yes", *where)
    assert removed.returncode == 0, removed.stderr
    farm.wait("the fence is gone", lambda: not any(map(fence_of, NODES)), seconds=60)


def has_taken_over(farm: Farm, node: str, after: int) -> bool:
    return bool(farm.first_event(node, "engine.found", after=after))
