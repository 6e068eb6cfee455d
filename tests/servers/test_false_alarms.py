# SPDX-License-Identifier: Apache-2.0
"""Planned work in a shop is no outage, and the story of a lost primary comes before its echoes."""

import contextlib
import json
import subprocess
import threading

import pytest

from farmd.base.errors import FarmError
from farmd.lab import netns
from farmd.lab.farm import Farm
from farmd.lab.plan import VIP
from farmd.status.diagnosis import ServiceState, diagnose
from tests.servers.customers import Customers
from tests.servers.database import get_power, lose_power, must
from tests.servers.shop import open_shop

pytestmark = [pytest.mark.root, pytest.mark.lab, pytest.mark.long]

LIVE_SITE = """
rm -f /etc/nginx/sites-enabled/* /etc/nginx/conf.d/*
echo 'server { listen 8088; return 200 live; }' > /etc/nginx/conf.d/live.conf
systemctl start nginx
"""
SLOW_STOP = """
mkdir -p /etc/systemd/system/postgresql@15-main.service.d
printf '[Service]\\nExecStopPost=/bin/sleep 3\\n' > /etc/systemd/system/postgresql@15-main.service.d/slow.conf
systemctl daemon-reload
"""


@pytest.fixture(scope="module")
def shop(package):
    with open_shop(package) as shop:
        yield shop


@contextlib.contextmanager
def no_outage(shop):
    """Ask each node again and again during the block: by all statuses, by its own, and by the kept verdict."""
    stop, outages, codes = threading.Event(), [], set()

    def watch(node):
        while not stop.wait(0.3):
            with contextlib.suppress(FarmError, OSError):  # Its farmd restarts, or its server boots.
                api = shop.api(node)
                status = api.status().data
                health = diagnose(status, api.other_statuses(status))
                codes.update(cause.code for cause in health.causes)
                readers = {"status": health.as_data(), "own": status, "verdict": api.verdict().data}
                for reader, data in readers.items():
                    if down := [service for service in data["verdicts"] if service["state"] == ServiceState.DOWN]:
                        gaps = {name: other.get("gaps") for name, other in health.statuses.items()}
                        outages.append((node, reader, down, gaps, [cause.code for cause in health.causes]))

    watchers = [threading.Thread(target=watch, args=(node,)) for node in shop.nodes]
    for watcher in watchers:
        watcher.start()
    try:
        yield codes
        shop.wait_healthy()
    finally:
        stop.set()
        for watcher in watchers:
            watcher.join()
    assert not outages, "\n".join(map(str, outages[:12]))


def stories(shop, node="node3"):
    return shop.api(node).stories().data["stories"]


def messages(shop):
    """Return the stories that were sent to people."""
    events = (event for node in shop.nodes for event in Farm(shop).events(node))
    return [event["text"] for event in events if event["type"] in ("story.told", "verdict.changed")]


def wait_told(shop):
    Farm(shop).wait("all stories are over", lambda: all(story["is_over"] for story in stories(shop)), seconds=90)


def last_story(shop, node):
    return json.loads(must(shop, node, "farmctl", "--json", "why", "last"))["data"]


def test_a_live_site_that_becomes_a_module_is_never_down(shop):
    for node in shop.nodes:
        must(shop, node, "sh", "-ec", LIVE_SITE)
    with no_outage(shop):
        must(shop, "node1", "farmctl", "module", "add", "nginx", "--yes")
    curl = netns.enter(shop.plan.host("client1").namespace, ["curl", "-fsS", f"http://{VIP}:8088/"])
    assert subprocess.check_output(curl) == b"live"
    wait_told(shop)
    assert messages(shop) == []


def test_a_switchover_and_a_drain_are_no_outage_and_send_no_message(shop):
    for node in shop.nodes:
        must(shop, node, "sh", "-ec", SLOW_STOP)
    before = messages(shop)
    with Customers(shop) as customers:
        with no_outage(shop) as codes:
            must(shop, shop.primary(), "farmctl", "switchover", "db", "--yes")
            customers.wait_served()
        assert "service-starting" in codes
        with no_outage(shop):
            primary = shop.primary()
            must(shop, primary, "farmctl", "drain", primary, "--yes")
            customers.wait_served()
            must(shop, primary, "farmctl", "undrain", primary, "--yes")
    wait_told(shop)
    assert messages(shop) == before, must(shop, "node3", "farmctl", "why")


def test_the_last_story_is_that_of_the_lost_primary_also_when_it_is_back(shop):
    primary = shop.primary()
    with Customers(shop) as customers:
        lose_power(shop, primary)
        customers.wait_served()
        wait_told(shop)
        loss = last_story(shop, "node3")
        print(must(shop, "node3", "sh", "-c", "farmctl why; farmctl why last | head -20"))
        assert (loss["about"], bool(loss["echoes"])) == (primary, True)
        assert loss["id"] in must(shop, "node3", "farmctl", "status").splitlines()[-1]
        with no_outage(shop):
            get_power(shop, primary)
            shop.server(primary).wait_up()

    def is_over():
        return any(story["facts"]["kind"] == "verdict.over" for story in stories(shop))

    Farm(shop).wait("the verdict tells of the return", is_over, seconds=120)
    print(must(shop, "node3", "farmctl", "why"), *messages(shop), sep="\n")
    assert [last_story(shop, node)["id"] for node in shop.nodes] == [loss["id"]] * 3
    assert loss["id"] in must(shop, primary, "farmctl", "status").splitlines()[-1]


def test_a_start_that_never_ends_is_an_outage_within_a_minute(shop):
    for node in shop.nodes[:2]:
        must(shop, node, "sh", "-ec", SLOW_STOP.replace("ExecStopPost=/bin/sleep 3", "ExecStartPre=/bin/sleep 600"))
    must(shop, shop.primary(), "sh", "-c", "timeout 10 farmctl switchover db --yes || true")

    def is_down():
        verdicts = (shop.api(node).verdict().data["verdicts"] for node in shop.nodes)
        return all(service["state"] == "down" for of_node in verdicts for service in of_node if service["name"] == "db")

    Farm(shop).wait("the database is down", is_down, seconds=60)
    assert [shop.check(node)[0] for node in shop.nodes] == [3] * 3
