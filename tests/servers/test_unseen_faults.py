# SPDX-License-Identifier: Apache-2.0
"""Faults that heartbeats do not show: lost large frames, a node that cannot be asked, and a wrong clock."""

import json
import time

import pytest

from farmd.lab import netns
from farmd.lab.farm import Farm
from tests.servers import misfortunes
from tests.servers.conftest import newest_package
from tests.servers.customers import Customers
from tests.servers.database import must
from tests.servers.shop import open_shop

pytestmark = pytest.mark.lab

_VERDICT = ("curl", "-s", "--unix-socket", "/run/farmd/api.sock", "http://farmd/v1/verdict")


@pytest.fixture(scope="module")
def whole_shop():
    with open_shop(newest_package()) as shop:
        yield shop


@pytest.fixture
def shop(whole_shop):
    yield whole_shop
    whole_shop.wait_healthy(90)


def wait(shop, what, holds):
    try:
        waited_s = Farm(shop).wait(what, lambda: holds() or time.sleep(1), seconds=60)  # Each look starts programs.
        print(f"{what}: {waited_s:.0f} s")
    except Exception as error:
        error.add_note(shop.report())
        raise


def causes(shop, node):
    """The causes in the node's copy of the cluster's verdict, each as its code and its nodes."""
    verdict = json.loads(must(shop, node, *_VERDICT))["data"]
    return {(cause["code"], *cause["nodes"]) for cause in verdict["causes"] if cause["impact"] != "warning"}


def wait_red(shop, cause):
    """Until all nodes name `cause`. Then `status --check` fails on each, and none calls a service down."""
    wait(shop, f"all name {cause}", lambda: all(cause in causes(shop, node) for node in shop.nodes))
    for node in shop.nodes:
        exit_status, data = shop.check(node)
        text = must(shop, node, "farmctl", "status")
        print(text)
        assert (exit_status, "--accept" in text) == (3, False), text
        assert "down" not in [service["state"] for service in data["verdicts"]], text


def wait_served(shop, customers):
    began_s = time.monotonic()
    wait(shop, "all clients are served", lambda: customers.are_served(began_s))


def shares(shop, node, group):
    (member,) = (member for member in shop.check(node)[1]["members"] if member["self"])
    return next(share["buckets"] for share in member["groups"] if share["group"] == group)


def replica(shop, node):
    return next(iter(shop.check(node)[1].get("mirrors", ())), {})


def is_in_sync_anew(shop, node, old_generation):
    now = replica(shop, node)
    return now.get("in_sync") and now["generation"] != old_generation


def test_clients_database_and_workers_leave_a_primary_that_loses_large_frames(shop):
    lossy = shop.primary()
    with Customers(shop) as customers:
        with misfortunes.lost_large_frames(shop, lossy, above=1200):
            wait(shop, "the database moves", lambda: shop.running("postgresql@15-main") not in ([], [lossy]))
            wait(shop, "the workers move", lambda: lossy not in shop.running("farm-app-shop@worker-mail"))
            wait_served(shop, customers)
            wait_red(shop, ("large-frames-lost", lossy))
            assert [shares(shop, lossy, group) for group in ("proxy", "shop")] == [0, 0]
            wait(shop, "there is one cause", lambda: causes(shop, lossy) == {("large-frames-lost", lossy)})
        wait(shop, "its clients return", lambda: shares(shop, lossy, "proxy") and shares(shop, lossy, "shop"))
        wait_served(shop, customers)


@pytest.mark.parametrize("ahead_days", [1000, -400])
def test_a_wrong_clock_on_the_primary_is_named_and_stops_no_failover(shop, ahead_days):
    wrong = shop.primary()
    with Customers(shop) as customers, misfortunes.wrong_clock(shop, wrong, ahead_days * 86400):
        wait(shop, "status fails", lambda: all(shop.check(node)[0] == 3 for node in shop.nodes))
        wait_red(shop, ("clock-wrong", wrong))
        assert customers.failures(time.monotonic() - 10) == []
        generation = replica(shop, wrong)["generation"]
        must(shop, wrong, "systemctl", "kill", "--signal", "KILL", "farm-mirror@db")  # New connections must pass TLS.
        wait(shop, "both replicas are in sync", lambda: is_in_sync_anew(shop, wrong, generation))
        wait_served(shop, customers)


def test_a_reporter_without_farm_web_is_a_problem_on_every_node(shop):
    with Customers(shop) as customers:
        began_s = time.monotonic()
        must(shop, "node1", "systemctl", "stop", "farm-web")
        try:
            assert shop.check("node2")[0] == 0  # It may only be restarting.
            wait_red(shop, ("node-cannot-be-asked", "node1"))
        finally:
            must(shop, "node1", "systemctl", "start", "farm-web")
        assert customers.failures(began_s) == []


def test_a_standby_that_is_cut_off_from_an_unasked_primary_is_not_offered_for_promotion(shop):
    primary = shop.primary()
    chain = "type filter hook input priority 0; tcp dport { 4807, 7800 } drop; tcp sport 7800 drop;"
    with Customers(shop) as customers:
        must(shop, primary, "nft", f"table inet test {{ chain closed {{ {chain} }}; }}")
        try:
            wait_red(shop, ("node-cannot-be-asked", primary))
            wait_served(shop, customers)
        finally:
            must(shop, primary, "nft", "delete table inet test")


def test_nobody_is_taken_out_if_all_nodes_lose_large_frames(shop):
    primary = shop.primary()
    with misfortunes.lost_large_frames(shop, "node1"):
        netns.nft(shop.plan.switch, "add rule bridge mtu big meta length > 1400 drop")
        wait(shop, "status fails", lambda: all(shop.check(node)[0] == 3 for node in shop.nodes))
        wait_red(shop, ("large-frames-lost", *shop.nodes))
        assert all(shares(shop, node, "proxy") for node in shop.nodes)
        assert shop.primary() == primary
