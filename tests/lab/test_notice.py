# SPDX-License-Identifier: Apache-2.0
"""New clients while nodes fail and shares move: none is refused, and none has to knock twice."""

from __future__ import annotations

import time

import pytest

from farmd.config.farm.values import Delivery
from farmd.lab.farm import Farm
from farmd.lab.netns import ProcessRole
from farmd.lab.newcomers import Fate, Newcomers
from farmd.lab.observer import Observer
from farmd.lab.plan import VIP, VIP6
from tests.lab.conftest import MakeFarm
from tests.lab.floating import shell
from tests.lab.reloads import file_of, reload, replaced, rewrite, wait_in_force
from tests.promises import never
from tests.support.lab.apply import ctl
from tests.support.lab.delivery import make_neighbour
from tests.support.lab.faults import NODES, part_pid

pytestmark = [pytest.mark.root, pytest.mark.lab]


@pytest.fixture(scope="module")
def farm(module_farm: MakeFarm) -> Farm:
    return module_farm()


def test_planned_moves_cost_no_syn(farm: Farm) -> None:
    """Without a replay one move in three to ten loses a SYN, and its client waits a second."""
    api = farm.lab.api("node1")
    with Newcomers(farm.lab.plan, every_s=0.003) as newcomers:
        began = time.time_ns()
        for _ in range(6):
            api.drain("node2")
            farm.wait("node2 is drained", lambda: farm.buckets("node1")["node2"] == 0)
            time.sleep(0.3)
            api.ready("node2")
            farm.wait_serving(["node1", "node2", "node3"])
            time.sleep(0.3)
    seen = newcomers.since(began)
    assert len(seen) > 200
    assert [one for one in seen if one.fate is not Fate.ANSWERED or one.resent] == []


def test_who_knocks_during_a_takeover_waits_only_for_it(farm: Farm) -> None:
    with Observer(farm.lab.plan) as observer, Newcomers(farm.lab.plan) as newcomers:
        time.sleep(1)
        last = farm.last_event("node1")
        farm.lab.link_down("node3")
        pulled = time.time_ns()
        farm.wait(
            "they are answered", lambda: "clients.answered" in {e["type"] for e in farm.events("node1", after=last)}
        )
        time.sleep(1.5)
        seen = newcomers.since(pulled)
        waited = [one for one in seen if one.wait_ms > 100]
        assert waited, "a third of all new clients falls into the gap"
        assert [one for one in waited if one.resent > 0 or one.fate is not Fate.ANSWERED] == []
        assert {one.node for one in waited} == {"node1", "node2"}
        never(observer.observation().examples, "SYNs were answered twice")
    farm.lab.link_up("node3")
    farm.wait_serving(["node1", "node2", "node3"])


@pytest.mark.rotates(1, group="variants")
def test_directed_the_node_that_sent_a_client_on_remembers_it(make_farm: MakeFarm) -> None:
    """Only node1 sees these clients: their neighbour entry names it."""
    farm = make_farm(delivery=Delivery.DIRECTED)
    for vip in (VIP, VIP6):
        make_neighbour(farm, "client1", vip, "node1")
    with Newcomers(farm.lab.plan) as newcomers:
        time.sleep(1)
        farm.lab.link_down("node3")
        pulled = time.time_ns()
        farm.wait_serving(["node1", "node2"])
        time.sleep(1.5)
    waited = [one for one in newcomers.since(pulled) if one.wait_ms > 100]
    assert {one.node for one in waited} == {"node1", "node2"}
    assert [one for one in waited if one.resent > 0 or one.fate is not Fate.ANSWERED] == []


def test_nobody_is_refused_when_an_application_dies(farm: Farm) -> None:
    """Only the group's new clients move; farmd, its lease and other connections of that node go on."""
    last = farm.last_event("node2")
    with Newcomers(farm.lab.plan) as newcomers:
        time.sleep(0.5)
        killed = time.time_ns()
        farm.lab.kill_application("node2")
        dead = time.time_ns()
        farm.wait("its share is given away", lambda: farm.buckets("node1")["node2"] == 0)
        time.sleep(1)
        seen = newcomers.since(killed)
        assert {one.fate for one in seen} <= {Fate.ANSWERED, Fate.RESET}
        # nginx had accepted them already when it died; nothing can save those.
        assert sum(one.fate is Fate.RESET for one in newcomers.since(dead)) <= 3
        assert [one for one in seen if one.resent and one.fate is Fate.ANSWERED] == []
        farm.wait("it is logged", lambda: bool(farm.first_event("node2", "service.lost", after=last)))
        told = {event["type"]: event["text"] for event in farm.events("node2", after=last)}
        assert told["service.lost"].startswith("nothing listens on ")
        assert "lease.lost" not in told

        farm.lab.start("node2")
        farm.wait_serving(["node1", "node2", "node3"])
        farm.wait("it is logged", lambda: bool(farm.first_event("node2", "service.back", after=last)))


def restart_nginx(farm: Farm, node: str) -> int:
    """End a node's nginx gracefully and start another. Return when the old one was gone, by `time.time_ns()`."""
    prefix = file_of(farm, node, "nginx")
    pid_file = prefix / "nginx.pid"
    old_pid = pid_file.read_text()
    shell(farm, node, f"nginx -p {prefix}/ -c nginx.conf -e error.log -s quit")
    farm.wait("nginx has ended", lambda: not part_pid(farm, node, ProcessRole.NGINX))
    ended_ns = time.time_ns()
    farm.lab.start(node)
    farm.wait("another one listens", lambda: pid_file.exists() and pid_file.read_text() not in ("", old_pid))
    return ended_ns


def wait_answered_by(farm: Farm, newcomers: Newcomers, node: str) -> None:
    since_ns = time.time_ns()
    farm.wait(f"{node} answers", lambda: any(client.node == node for client in newcomers.since(since_ns)))


def test_restarts_in_turn_of_drained_nodes_cost_no_new_client_anything(farm: Farm) -> None:
    with Newcomers(farm.lab.plan) as newcomers:
        for node in NODES:
            wait_answered_by(farm, newcomers, node)
            assert ctl(farm, node, "drain", node).returncode == 0
            restart_nginx(farm, node)
            assert ctl(farm, node, "undrain", node).returncode == 0
            farm.wait_serving(NODES)
            wait_answered_by(farm, newcomers, node)
    assert [client for client in newcomers.since(0) if client.fate is not Fate.ANSWERED or client.resent] == []


def test_restarts_in_turn_without_a_drain_reset_only_the_clients_in_the_queue_of_nginx(farm: Farm) -> None:
    """The kernel resets what nginx has not accepted when it closes its port. farmd learns of it only then."""
    for node in NODES:
        with Newcomers(farm.lab.plan) as newcomers:
            wait_answered_by(farm, newcomers, node)
            ended_ns = restart_nginx(farm, node)
            farm.wait_serving(NODES)
            wait_answered_by(farm, newcomers, node)
        seen = newcomers.since(0)
        reset = [client for client in seen if client.fate is Fate.RESET]
        assert {client.fate for client in seen} - {Fate.RESET} == {Fate.ANSWERED}
        assert [client for client in seen if client.resent] == []
        assert [client for client in reset if client.at_ns >= ended_ns] == []
        assert len(reset) <= 3, reset


@pytest.mark.rotates(1, group="variants")
def test_a_restart_everywhere_at_once_refuses_nobody(farm: Farm) -> None:
    """No node can serve for a moment. The clients wait for the first one."""
    nodes = ["node1", "node2", "node3"]
    with Newcomers(farm.lab.plan) as newcomers:
        began = time.time_ns()
        for node in nodes:
            farm.lab.kill_application(node)
        time.sleep(0.3)
        for node in nodes:
            farm.lab.start(node)
        time.sleep(1.5)
    seen = newcomers.since(began)
    assert any(one.wait_ms > 100 for one in seen)
    assert {one.fate for one in seen} <= {Fate.ANSWERED, Fate.RESET}  # nginx had accepted these already when it died
    farm.wait_serving(nodes)


@pytest.mark.rotates(1, group="variants")
def test_another_configuration_sends_nobody_to_a_dead_application(farm: Farm) -> None:
    """Its group gets another number, and each engine begins anew with what listens."""
    nodes = ["node1", "node2", "node3"]
    before = farm.status("node1")["config_hash"]
    farm.lab.kill_application("node2")
    farm.wait("its clients are served elsewhere", lambda: farm.buckets("node1")["node2"] == 0)
    more = f'[[rule]]\nname = "more"\nvip = "{VIP}"\nprotocol = "tcp"\nport = 9999\ngroup = "another"\n\n'
    with Newcomers(farm.lab.plan) as newcomers:
        began = time.time_ns()
        rewrite(farm, nodes, replaced("[[rule]]", '[[group]]\nname = "another"\n\n' + more + "[[rule]]", 1))
        reload(farm, nodes)
        wait_in_force(farm, nodes, before)
        time.sleep(3)
    seen = newcomers.since(began)
    assert len(seen) > 100
    assert [one for one in seen if one.fate is not Fate.ANSWERED or one.node == "node2"] == []
