# SPDX-License-Identifier: Apache-2.0
"""What a node that was drained keeps, and what that does to others; a node that leaves drains first."""

from __future__ import annotations

import re
import socket
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial

import pytest

from farmd.base.errors import FarmError, Refused
from farmd.client import Client
from farmd.host.net import sockets
from farmd.interfaces.cli.cluster.drain import drain
from farmd.interfaces.cli.session import Session
from farmd.lab import netns
from farmd.lab.connections import Connections
from farmd.lab.farm import Farm
from farmd.lab.netns import ProcessRole
from farmd.lab.plan import PORT_BY_ADDRESS, PORT_BY_CONNECTION, VIP
from tests.health import unhealthy
from tests.lab.conftest import MakeFarm
from tests.lab.filters import filters_of
from tests.lab.reloads import reload, replaced, rewrite, wait_in_force
from tests.lab.traffic import PATIENCE_S
from tests.support.lab.faults import NODES, part_pid
from tests.support.readable import readable

pytestmark = [pytest.mark.root, pytest.mark.lab]


def visit(farm: Farm, count: int) -> None:
    """So many short connections. The server closes each one first, and keeps its tuple for a minute (TIME_WAIT)."""

    def work() -> None:
        for _ in range(count):
            with socket.create_connection((str(VIP), PORT_BY_CONNECTION), timeout=5) as one:
                one.sendall(b"GET / HTTP/1.0\r\n\r\n")
                while one.recv(4096):
                    pass

    netns.in_namespace(farm.lab.plan.host("client1").namespace, work)


@pytest.mark.rotates(3, group="variants")
def test_connections_of_a_dead_node_are_reset_though_another_was_drained(make_farm: MakeFarm) -> None:
    """The drained node's connections, closed or open, are no reason to keep the dead node's clients in doubt."""
    farm = make_farm()
    visit(farm, 2000)
    with Connections(farm.lab.plan, 200) as older:
        farm.lab.api("node1").drain("node2")
        farm.wait("node2 is drained", lambda: farm.buckets("node3")["node2"] == 0)
        with Connections(farm.lab.plan, 200) as connections:
            assert connections.tally().open_by_node["node1"] > 30
            farm.lab.kill("node1")
            farm.wait("node3 has every bucket", lambda: farm.buckets("node3")["node1"] == 0, seconds=PATIENCE_S)
            # A node that does not know of the death resets them, too, but only after 6 s.
            farm.wait("all are reset", lambda: not connections.tally().open_by_node.get("node1"), seconds=5)
        assert older.tally().lost_except("node1") == 0


@pytest.mark.rotates(3, group="variants")
def test_a_drain_keeps_connections_that_no_rule_names(make_farm: MakeFarm) -> None:
    farm = make_farm()
    before = farm.status("node1")["config_hash"]
    rewrite(farm, NODES, replaced("[farm]\n", "[farm]\ndrop_without_rule = false\n"))
    rewrite(farm, NODES, lambda text: re.sub(rf"\[\[rule]]\n(.+\n){{3}}port = {PORT_BY_ADDRESS}\n.+\n", "", text))
    reload(farm, NODES)
    wait_in_force(farm, NODES, before)
    farm.wait_serving(NODES, seconds=PATIENCE_S)
    with Connections(farm.lab.plan, 30, ports=(PORT_BY_ADDRESS,)) as connections:
        opened = connections.tally()
        node, count = max(opened.open_by_node.items(), key=lambda one: one[1])
        farm.lab.api(node).drain(node)
        farm.wait("it is drained", lambda: farm.buckets(node)[node] == 0)
        farm.wait("they are counted", lambda: farm.connections(node)[node] == count)
        asked = connections.tally().requests
        farm.wait("they go on", lambda: connections.tally().requests > asked + 300)
        since = connections.tally().since(opened)
        assert since.whole, since


def test_a_node_that_leaves_waits_for_its_connections(make_farm: MakeFarm) -> None:
    farm = make_farm()
    with Connections(farm.lab.plan, 90) as connections:
        before = connections.tally()
        assert farm.lab.api("node2").leave(within_s=60).data["accepted"]
        farm.wait("node2 takes no new clients", lambda: farm.buckets("node1")["node2"] == 0)
        time.sleep(3)
        since = connections.tally().since(before)
        assert since.whole, since
        assert since.open_by_node["node2"] == before.open_by_node["node2"] > 0
        said = [problem["text"] for problem in farm.status("node2")["problems"]]
        assert any(text.startswith("node2 leaves the cluster when its last connection ends") for text in said), said
        assert all(unhealthy(farm.status(node)) for node in NODES), "`status --wait` must hold the next reboot back"
    farm.wait("node2 has left", lambda: state_of(farm, "node2") == "left")
    farm.wait("its farmd has ended", lambda: part_pid(farm, "node2", ProcessRole.DAEMON) is None)
    left = farm.lab.exec("node2", ["ip", "address"]).stdout
    assert str(VIP) not in left, "it could not join a farm with this VIP"
    assert not filters_of(farm, "node2")
    farm.lab.start("node2")
    farm.wait_serving(NODES, seconds=PATIENCE_S)  # Only the leave wanted it drained.


@pytest.mark.rotates(3, group="variants")
def test_a_node_that_has_left_resets_the_clients_that_only_wait(make_farm: MakeFarm) -> None:
    farm = make_farm()
    with Connections(farm.lab.plan, 60, period_s=3600) as held:
        before = held.tally()
        farm.lab.api("node2").leave(within_s=1)
        farm.wait("they are told", lambda: held.tally().lost == before.open_by_node["node2"] > 0)
        farm.wait("node2 has left", lambda: state_of(farm, "node2") == "left")


@pytest.mark.rotates(3, group="variants")
def test_of_two_nodes_that_are_to_leave_at_once_one_stays_for_the_majority(make_farm: MakeFarm) -> None:
    farm = make_farm()
    with Connections(farm.lab.plan, 60):
        for node in ("node2", "node3"):
            farm.lab.api(node).leave(within_s=3)
        stays = farm.lab.api("node3")
        farm.wait("node2 has left", lambda: state_of(farm, "node2") == "left")
        farm.wait_serving(["node1", "node3"])
        farm.wait("node3 says why", lambda: bool(farm.first_event("node3", "leave.failed", after=0)))
        assert "1 of 3 voters would stay" in farm.first_event("node3", "leave.failed", after=0)["text"]

        stays.leave(force=True, within_s=1)
        stays.ready("node3")  # Before a view has shown the drain.
        time.sleep(3)
        assert state_of(farm, "node3") in ("up", "draining")


@pytest.mark.rotates(3, group="variants")
def test_a_leave_that_waits_follows_orders_that_another_node_gets(make_farm: MakeFarm) -> None:
    farm = make_farm()
    with Connections(farm.lab.plan, 60):
        farm.lab.api("node2").leave(within_s=60)
        farm.lab.api("node1").ready("node2")
        farm.wait("node2 stays", lambda: bool(farm.first_event("node2", "leave.failed", after=0)))
        farm.wait_serving(NODES)

        farm.lab.api("node2").leave(within_s=60)
        farm.wait("node2 takes no new clients", lambda: farm.buckets("node1")["node2"] == 0)
        farm.lab.api("node1").drain("node2")
    farm.wait("its farmd has ended", lambda: part_pid(farm, "node2", ProcessRole.DAEMON) is None)
    farm.lab.start("node2")
    farm.wait("node2 is back", lambda: state_of(farm, "node2") in ("up", "drained"), seconds=PATIENCE_S)
    assert state_of(farm, "node2") == "drained"


@pytest.mark.rotates(3, group="variants")
def test_the_last_of_quick_orders_on_several_nodes_counts_without_farm_web(make_farm: MakeFarm) -> None:
    farm = make_farm()

    def has_stayed(after: int) -> bool:
        return bool(farm.first_event("node2", "leave.failed", after=after))

    for turn in range(6):
        orders = ("drain", "ready", "drain") if turn % 2 == 0 else ("ready", "drain", "ready")
        for place, order in enumerate(orders):
            getattr(farm.lab.api(NODES[(turn + place) % 3]), order)("node2")
        assert (state_of(farm, "node2") == "up") == (orders[-1] == "ready")
    with Connections(farm.lab.plan, 60):
        for later in (["ready"], ["ready", "drain"]):
            seen = max(event["id"] for event in farm.events("node2"))
            farm.lab.api("node2").leave(within_s=60)
            for order in later:
                getattr(farm.lab.api("node1"), order)("node2")
            farm.wait("node2 stays", partial(has_stayed, seen))


@pytest.mark.rotates(3, group="variants")
def test_orders_that_all_nodes_get_at_the_same_moment_leave_a_node_for_new_clients(make_farm: MakeFarm) -> None:
    farm = make_farm()

    def give(order: Callable[[Client, str], object], node: str) -> None:
        with suppress(Refused):
            order(farm.lab.api(node), node)

    def leaving() -> list[str]:
        shown = [problem["text"] for problem in farm.status("node1")["problems"]]
        return sorted(text.split()[0] for text in shown if "leaves the cluster" in text)

    def everywhere(order: Callable[[Client, str], object]) -> None:
        with ThreadPoolExecutor(len(NODES)) as pool:
            list(pool.map(partial(give, order), NODES))
        farm.wait("a node takes new clients", lambda: any(farm.buckets("node1").values()))

    with Connections(farm.lab.plan, 60):
        everywhere(lambda api, node: api.drain(node))
        everywhere(lambda api, node: api.ready(node))
        everywhere(lambda api, node: api.set_weight(node, 0))
        everywhere(lambda api, node: api.set_weight(node, 100))
        everywhere(lambda api, _: api.leave(within_s=60))
        farm.wait("one node serves on", lambda: sorted(farm.buckets("node1").values()) == [0, 0, 4096])
        assert not [event for node in NODES for event in farm.events(node) if event["type"] == "leave.failed"]
        farm.wait("node1 shows that all leave", lambda: leaving() == NODES)

        with ThreadPoolExecutor(len(NODES)) as pool:  # The node that serves is drained as soon as another one is ready.
            list(pool.map(farm.lab.api("node1").ready, NODES))
        farm.wait("all stay", lambda: all(farm.first_event(node, "leave.failed", after=0) for node in NODES))
        farm.wait_serving(NODES)


def state_of(farm: Farm, node: str) -> str:
    """As node1 sees it."""
    return next(one["state"] for one in farm.status("node1")["members"] if one["name"] == node)


@pytest.mark.rotates(3, group="variants")
def test_a_node_that_hears_nobody_can_leave(make_farm: MakeFarm) -> None:
    """A server that was removed or locked out is told to do that."""
    farm = make_farm()
    farm.lab.split([["node1", "node3"], ["node2"]])
    farm.wait("node2 has no lease", lambda: not farm.status("node2")["lease"]["valid"])
    farm.wait("it hears nobody", lambda: [one["state"] for one in farm.status("node2")["members"]].count("failed") == 2)
    assert farm.lab.api("node2").leave(within_s=2).data["accepted"]
    farm.wait("its farmd has ended", lambda: part_pid(farm, "node2", ProcessRole.DAEMON) is None, seconds=PATIENCE_S)
    assert str(VIP) not in farm.lab.exec("node2", ["ip", "address"]).stdout


@pytest.mark.rotates(3, group="variants")
def test_the_deadline_of_a_drain_resets_clients_that_only_wait(
    make_farm: MakeFarm, capsys: pytest.CaptureFixture[str]
) -> None:
    farm = make_farm()
    with ExitStack() as stack:
        waiting = netns.in_namespace(
            farm.lab.plan.host("client1").namespace,
            lambda: [stack.enter_context(socket.create_connection((str(VIP), PORT_BY_CONNECTION))) for _ in range(60)],
        )
        there = len(netns.in_namespace(farm.lab.plan.host("node2").namespace, lambda: sockets.connections([VIP])))
        assert 0 < there < len(waiting)
        session = Session(farm.lab.api("node2").path)
        draining = stack.enter_context(ThreadPoolExecutor()).submit(drain, session, "node2", wait=2 * PATIENCE_S)
        time.sleep(10)  # The new deadline is over when it comes into force.
        rewrite(farm, NODES, replaced("[farm]\n", "[farm]\ndrain_deadline_s = 10\n"))
        reload(farm, NODES)
        draining.result()
        assert f"node2 has cut {there} connections" in capsys.readouterr().err
        farm.wait("node2's clients are reset", lambda: len(readable(waiting, 0)) == there, seconds=PATIENCE_S)
        for one in readable(waiting, 0):
            with pytest.raises(ConnectionResetError):
                one.recv(1)
        assert "cut after 10 s" in farm.lab.api("node3").leave(within_s=30).data["text"]


@pytest.mark.rotates(3, group="variants")
def test_a_node_is_healthy_at_no_moment_of_its_departure(make_farm: MakeFarm) -> None:
    farm = make_farm()
    with Connections(farm.lab.plan, 60):
        farm.lab.api("node2").leave(within_s=2)
        end_s = time.monotonic() + PATIENCE_S
        with suppress(FarmError):  # Without systemd, farmd ends when its node has left.
            while time.monotonic() < end_s:
                assert unhealthy(farm.status("node2"))
