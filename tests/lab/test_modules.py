# SPDX-License-Identifier: Apache-2.0
"""An application under farmd's care on three nodes: it dies, hangs, fails to start; others serve its clients."""

from __future__ import annotations

import os
import subprocess
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from farmd.base.privacy import private
from farmd.lab.farm import Farm
from farmd.lab.newcomers import Fate, Newcomers
from tests.lab.application import PORT, LabModule
from tests.lab.conftest import MakeFarm
from tests.lab.traffic import traffic
from tests.support.lab.modules import (
    answers,
)

pytestmark = [pytest.mark.root, pytest.mark.lab]


@pytest.fixture(scope="module")
def web(module_farm: MakeFarm) -> LabModule:
    """The module on a farm of three; each test leaves it well."""
    return LabModule(module_farm(nodes=3, clients=1), "max_loop = 1000\n")


def log_of(farm: Farm, node: str, after: int) -> str:
    return "\n".join(event["text"] for event in farm.events(node, after=after) if event["type"].startswith("module."))


def test_it_runs_everywhere_and_its_clients_are_shared(web: LabModule) -> None:
    assert answers(web.farm) == set(web.nodes)
    assert [f"{web.data(node)['state']} {web.data(node)['readiness']}" for node in web.nodes] == ["UP Ready"] * 3


def test_a_dead_application_is_started_again_at_once(web: LabModule) -> None:
    before, old = web.farm.last_event("node2"), web.master("node2")
    web.kill("node2")
    web.farm.wait("another nginx runs", lambda: web.master("node2") not in (0, old))
    web.farm.wait("it has clients again", web.whole, seconds=100)

    told = log_of(web.farm, "node2", before)
    assert "web restarts the application: no process nginx runs" in told
    causes = "no process nginx runs", "nothing listens on"  # Either check may be the first.
    assert any(f"web gives its clients away: {cause}" in told for cause in causes), told
    assert web.data("node2")["decisions"][-1]["resources"] == {"proc.nginx": "down"}


@pytest.mark.rotates(2, group="variants")
def test_an_application_that_hangs_loses_its_clients_and_is_restarted(web: LabModule) -> None:
    before = web.farm.last_event("node3")
    web.freeze("node3")
    web.farm.wait("it was restarted", lambda: "web is UP (Ready)" in log_of(web.farm, "node3", before), seconds=60)
    web.farm.wait("it has clients again", web.whole, seconds=100)

    assert "gave no answer within" in log_of(web.farm, "node3", before)
    assert answers(web.farm) == set(web.nodes)


def test_a_stopped_module_gives_its_clients_away_first_and_touches_no_other(web: LabModule) -> None:
    web.farm.lab.api("node1").order_module("web", "stop")
    web.farm.wait("the others serve", lambda: web.serving() == {"node2", "node3"})
    web.farm.wait("it is stopped", lambda: web.data("node1")["state"] == "STOP")

    assert answers(web.farm) == {"node2", "node3"}
    assert web.farm.buckets("node1")["node1"] > 0  # the farm's own rules

    web.farm.lab.api("node1").order_module("web", "start")
    web.farm.wait("all serve", web.whole, seconds=100)


def restart(web: LabModule, node: str) -> None:
    """By order, until it has its clients again."""
    before = web.farm.last_event(node)
    web.farm.lab.api(node).order_module("web", "restart")
    web.farm.wait("it was restarted", lambda: "web is UP (Ready)" in log_of(web.farm, node, before))
    web.farm.wait("it has clients again", lambda: node in web.serving(), seconds=100)


@pytest.mark.rotates(2, group="variants")
def test_a_restart_by_order_costs_no_new_client_anything(web: LabModule) -> None:
    """What the application has not accepted when it closes its port is reset: it must have accepted the last."""
    with Newcomers(web.farm.lab.plan, every_s=0.002, port=PORT, ipv6=False) as newcomers:
        began = time.time_ns()
        for node in web.nodes:
            restart(web, node)
        web.farm.wait("enough clients have come", lambda: len(newcomers.since(began)) > 500)
    seen = newcomers.since(began)
    assert [one for one in seen if one.fate is not Fate.ANSWERED] == []
    web.farm.wait("all serve", web.whole, seconds=100)


def test_a_check_that_fails_on_all_nodes_costs_no_client_and_leaves_them_spread(web: LabModule) -> None:
    before = {node: web.farm.last_event(node) for node in web.nodes}

    def have_restarted() -> bool:
        return all("web is UP (Ready)" in log_of(web.farm, node, before[node]) for node in web.nodes)

    with Newcomers(web.farm.lab.plan, every_s=0.01, port=PORT, ipv6=False) as newcomers:
        try:
            for node in web.nodes:
                (web.run_dir(node) / "backend-dead").touch()
            web.farm.wait("each has had its turn", have_restarted, seconds=100)
            web.farm.wait("all have clients", lambda: web.serving() == set(web.nodes), seconds=100)
            spread_ns = time.time_ns()
            web.farm.wait("enough clients have come", lambda: len(newcomers.since(spread_ns)) > 200)
            shares = Counter(one.node for one in newcomers.since(spread_ns))
            problems = web.farm.status("node1")["problems"]
        finally:
            for node in web.nodes:
                (web.run_dir(node) / "backend-dead").unlink(missing_ok=True)
        web.farm.wait("all are healthy", web.whole, seconds=100)

    assert [one for one in newcomers.since(0) if one.fate is not Fate.ANSWERED] == []
    assert max(shares.values()) < 0.6 * shares.total(), shares
    assert any("502" in one["text"] for one in problems), problems


def test_a_maintenance_page_on_all_nodes_restarts_nothing_and_costs_no_client(web: LabModule) -> None:
    masters = [web.master(node) for node in web.nodes]

    with Newcomers(web.farm.lab.plan, every_s=0.01, port=PORT, ipv6=False) as newcomers:
        try:
            for node in web.nodes:
                (web.run_dir(node) / "sick").touch()
            web.farm.wait("all checks fail", lambda: not any(web.data(node)["serving"] for node in web.nodes))
            began_ns = time.time_ns()
            # That is several times as long as the first restart would wait for its turn.
            web.farm.wait("enough clients have come", lambda: len(newcomers.since(began_ns)) > 1000, seconds=100)
            assert web.serving() == set(web.nodes)
        finally:
            for node in web.nodes:
                (web.run_dir(node) / "sick").unlink(missing_ok=True)
        web.farm.wait("all are healthy", web.whole, seconds=100)

    assert [visit for visit in newcomers.since(0) if visit.fate is not Fate.ANSWERED] == []
    assert [web.master(node) for node in web.nodes] == masters


@contextmanager
def started_on_a_disk_of_its_own(farm: Farm, node: str) -> Iterator[Path]:
    """farmd on `node` ends and starts again, with its state folder on another disk."""
    home = farm.lab.plan.home(farm.lab.plan.host(node))
    image, state = home / "disk", home / "state"
    farm.lab.kill_daemon(node)
    image.touch()
    os.truncate(image, 64 << 20)
    subprocess.run(["mkfs.ext4", "-q", "-d", state, image], check=True)
    subprocess.run(["mount", "-o", "loop", image, state], check=True)
    try:
        farm.lab.start(node)
        yield state
    finally:
        subprocess.run(["umount", "--lazy", state], check=True)


@pytest.mark.rotates(2, group="variants")
def test_the_application_outlives_farmd_and_loses_its_clients_also_when_the_disk_hangs(web: LabModule) -> None:
    master, before = web.master("node2"), web.farm.last_event("node2")
    with started_on_a_disk_of_its_own(web.farm, "node2") as disk:
        web.farm.wait("farmd is back", lambda: web.data("node2")["serving"])
        assert web.master("node2") == master
        assert "web is left as it is" in log_of(web.farm, "node2", before)
        assert "clients" not in log_of(web.farm, "node2", before)

        subprocess.run(["fsfreeze", "--freeze", disk], check=True)  # It takes no write, and refuses none either.
        try:
            web.freeze("node2")
            web.farm.wait("others serve them", lambda: "node2" not in web.serving(), seconds=60)
            answer = web.farm.lab.api("node2").status()
        finally:
            subprocess.run(["fsfreeze", "--unfreeze", disk], check=True)

    told = {share.get("hindrance") for member in answer.data["members"] for share in member["groups"]}
    assert told == {None, "not-well"}, "farmd itself has said so, and goes on"
    assert "events are kept in memory only: the state folder cannot be written" in answer.warnings


@pytest.mark.rotates(2, group="variants")
def test_one_is_added_node_by_node_while_the_farm_serves(make_farm: MakeFarm) -> None:
    """Its check asks the VIP, which answers on its port only when all nodes have it."""
    farm = make_farm(clients=1)
    web = LabModule(farm, "max_loop = 0\n", add=False)
    with traffic(farm) as running:
        before = running.tally()
        for node in web.nodes:
            assert not any((web.run_dir(one) / "pid").exists() for one in web.nodes if web.run_dir(one).exists())
            web.add_to(node)
            time.sleep(2)
        farm.wait("all serve it", lambda: web.whole() and web.runs(), seconds=60)
        assert running.tally().since(before).whole

    assert answers(farm) == set(web.nodes)
    assert "restarts" not in log_of(farm, "node1", 0)


@pytest.mark.rotates(2, group="variants")
def test_one_that_does_not_start_stops_for_good_and_says_why(make_farm: MakeFarm) -> None:
    web = LabModule(make_farm(nodes=2, clients=1), "max_loop = 2\n")
    (web.run_dir("node2") / "broken").touch()
    web.kill("node2")
    web.farm.wait("it gave up", lambda: bool(web.data("node2")["trouble"]), seconds=30)
    web.farm.wait("its clients are elsewhere", lambda: web.serving() == {"node1"})

    assert (
        f"after 2 restarts that did not help: start_both ended with status 1: {private('the disk is full')}"
        in (web.data("node2")["trouble"])
    )
    first = web.farm.status("node2")["problems"][0]
    assert "the disk is full" in first["text"]
    assert "farmctl module start web" in first["next_step"]

    # Sick everywhere: the last node keeps its clients, and tries again and again.
    (web.run_dir("node1") / "broken").touch()
    web.kill("node1")
    web.farm.wait("it is tried again", lambda: web.data("node1")["fails"], seconds=30)
    time.sleep(1.5)
    assert web.serving() == {"node1"}
