# SPDX-License-Identifier: Apache-2.0
"""One thing breaks, under traffic: the farm goes on, nobody answers twice, and what heals comes back."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Callable

import pytest

from farmd.base.errors import Refused
from farmd.lab import netns, probe
from farmd.lab.lab import Lab
from farmd.lab.netns import ProcessRole
from farmd.model.cluster.nodes import MemberState
from tests.lab.conftest import MakeFarm
from tests.lab.traffic import PATIENCE_S, clients_there, traffic
from tests.support.lab.faults import (
    NODES,
    come_back,
    part_pid,
    survive,
)
from tests.support.lab.nat import clients_of, connect

pytestmark = [pytest.mark.root, pytest.mark.lab]

STOP_BOUND_MS = 2000
"""A filter on its own stops after its lease of 500 ms; on a busy machine the observer may hear of it late."""


def test_link_loss(make_farm: MakeFarm) -> None:
    farm = make_farm()
    with traffic(farm) as running:
        last = farm.last_event("node1")
        survive(running, "node3", farm.lab.link_down)
        farm.wait("it is logged", lambda: bool(farm.first_event("node1", "member.failed", after=last)))
        come_back(running, "node3", farm.lab.link_up)


@pytest.mark.rotates(3, group="faults")
def test_killed_farmd_stops_its_filter(make_farm: MakeFarm) -> None:
    farm = make_farm()
    with traffic(farm) as running:
        fault = survive(running, "node1", farm.lab.kill)
        parts = {process.part for process in netns.processes(farm.lab.plan.host("node1").namespace)}
        assert parts == {ProcessRole.NGINX}
        assert probe.last_answer_ms(running.observer, "node1", fault) < STOP_BOUND_MS
        come_back(running, "node1", farm.lab.start)
        assert farm.status("node1")["filter"][0]["reattached"]


@pytest.mark.rotates(3, group="faults")
def test_frozen_farmd_stops_its_filter(make_farm: MakeFarm) -> None:
    farm = make_farm()
    with traffic(farm) as running:
        had = clients_there(farm, "node2")
        assert had
        fault = survive(running, "node2", farm.lab.freeze)
        assert probe.last_answer_ms(running.observer, "node2", fault) < STOP_BOUND_MS
        come_back(running, "node2", farm.lab.thaw)
        assert not had & clients_there(farm, "node2"), "it would answer these clients when it gets their buckets"


@pytest.mark.rotates(3, group="faults")
def test_frozen_engine_stops_its_filter(make_farm: MakeFarm) -> None:
    farm = make_farm()
    with traffic(farm) as running:
        fault = survive(running, "node2", lambda node: farm.lab.freeze(node, [ProcessRole.ENGINE]))
        assert probe.last_answer_ms(running.observer, "node2", fault) < STOP_BOUND_MS
        come_back(running, "node2", lambda node: farm.lab.thaw(node, [ProcessRole.ENGINE]))


@pytest.mark.parametrize(
    "fault",
    [
        pytest.param(lambda lab, node: lab.stop(node), id="stopped"),
        pytest.param(lambda lab, node: lab.kill_daemon(node), id="killed"),
    ],
)
@pytest.mark.rotates(3, group="faults")
def test_a_restart_of_the_daemon_is_noticed_by_nobody(make_farm: MakeFarm, fault: Callable[[Lab, str], None]) -> None:
    farm = make_farm()
    with traffic(farm) as running:
        before = running.tally()
        view = farm.status("node1")["view"]
        began = time.time_ns()
        engine = part_pid(farm, "node2", ProcessRole.ENGINE)
        fault(farm.lab, "node2")
        farm.wait("the daemon has ended", lambda: part_pid(farm, "node2", ProcessRole.DAEMON) is None)
        farm.lab.start("node2")
        farm.wait("node2 serves", lambda: farm.serves("node2"), seconds=PATIENCE_S)
        time.sleep(1)
        assert farm.status("node2")["filter"][0]["reattached"]
        assert part_pid(farm, "node2", ProcessRole.ENGINE) == engine
        assert farm.status("node1")["view"] == view
        running.assert_all_answered(began)
        assert running.tally().since(before).whole


@pytest.mark.rotates(3, group="faults")
def test_a_frozen_daemon_alone_harms_nobody(make_farm: MakeFarm) -> None:
    farm = make_farm()
    with traffic(farm) as running:
        before = running.tally()
        farm.lab.freeze("node2", [ProcessRole.DAEMON])
        time.sleep(3)
        farm.lab.thaw("node2", [ProcessRole.DAEMON])
        farm.wait_serving(NODES, seconds=PATIENCE_S)
        since = running.tally().since(before)
        assert since.whole, since


@pytest.mark.rotates(3, group="faults")
def test_a_one_way_cut_settles(make_farm: MakeFarm) -> None:
    farm = make_farm()
    with traffic(farm) as running:
        farm.lab.cut("node1", "node2")
        time.sleep(5)
        settled = time.time_ns()
        time.sleep(1.5)
        running.assert_all_answered(settled)
        farm.lab.heal()
        farm.wait_serving(NODES, seconds=60)


def test_a_minority_serves_nothing(make_farm: MakeFarm) -> None:
    farm = make_farm()
    with traffic(farm) as running:
        farm.lab.split([["client1", "node1", "node2"], ["client2", "node3"]])
        fault = time.time_ns()
        farm.wait_serving(["node1", "node2"], seconds=PATIENCE_S)
        assert probe.last_answer_ms(running.observer, "node3", fault) < STOP_BOUND_MS
        settled = time.time_ns()
        time.sleep(1.5)
        ours = {address.ip for address in farm.lab.plan.host("client1").addresses}
        asked = running.observer.asked(settled)
        assert {one.flow.client in ours for one in asked} == {True, False}
        assert {one.flow.client in ours for one in asked if one.answers} == {True}
        assert not farm.status("node3")["lease"]["valid"]
        farm.lab.heal()
        farm.wait_serving(NODES, seconds=60)


@pytest.mark.rotates(3, group="faults")
def test_without_any_majority_nobody_serves(make_farm: MakeFarm) -> None:
    farm = make_farm()
    with traffic(farm) as running:
        farm.lab.split([["client1", "client2", "node1"], ["node2"], ["node3"]])
        fault = time.time_ns()
        time.sleep(STOP_BOUND_MS / 1000 + 0.5)
        for node in NODES:
            assert probe.last_answer_ms(running.observer, node, fault) < STOP_BOUND_MS
            assert not farm.serves(node)
        farm.lab.heal()
        farm.wait_serving(NODES, seconds=60)
        healed = time.time_ns()
        farm.wait("all answer", lambda: running.answered_by(healed) == set(NODES))


@pytest.mark.rotates(3, group="faults")
def test_a_planned_leave_is_noticed_by_nobody_else(make_farm: MakeFarm) -> None:
    farm = make_farm()
    with traffic(farm) as running:
        before = running.tally()
        farm.lab.api("node3").leave(within_s=0)
        farm.wait_serving(["node1", "node2"], seconds=PATIENCE_S)
        left = time.time_ns()
        time.sleep(1)
        assert running.assert_all_answered(left) == {"node1", "node2"}
        since = running.tally().since(before)
        assert since.lost_except("node3") == 0, since

        with pytest.raises(Refused, match="1 of 3 voters would stay"):
            farm.lab.api("node2").leave()
        assert farm.serves("node2")


@pytest.mark.rotates(3, group="faults")
def test_a_leave_goes_on_after_a_restart_of_farmd(make_farm: MakeFarm) -> None:
    farm = make_farm(clients=1, client_addresses=50)

    def state() -> str:
        return next(member["state"] for member in farm.status("node1")["members"] if member["name"] == "node3")

    with connect(farm, clients_of(farm, "node3")[0]):
        farm.lab.api("node3").leave(within_s=8)
        farm.wait("it waits for a connection", lambda: state() == MemberState.DRAINING)
        farm.lab.kill_daemon("node3")
        farm.lab.start("node3")
        farm.wait("it has left", lambda: state() == MemberState.LEFT)


@pytest.mark.rotates(3, group="faults")
def test_a_switch_that_hangs_for_a_moment_during_a_drain(make_farm: MakeFarm) -> None:
    """All leases end and come back, and with them the connections that the drained node still has."""
    farm = make_farm()
    with traffic(farm) as running:
        farm.lab.api("node1").drain("node2")
        farm.wait("node2 is drained", lambda: farm.buckets("node1")["node2"] == 0)
        time.sleep(1)
        before = running.tally()
        assert clients_there(farm, "node2")
        ip = ["ip", "-n", farm.lab.plan.switch, "link", "set", "br0"]
        subprocess.run([*ip, "down"], check=True)
        time.sleep(0.8)
        subprocess.run([*ip, "up"], check=True)
        farm.wait_serving(["node1", "node3"], seconds=60)
        time.sleep(3)
        since = running.tally().since(before)
        assert since.whole, since
