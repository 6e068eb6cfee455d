# SPDX-License-Identifier: Apache-2.0
"""The cluster tells of a fault that moves nothing: once, by the API, an event, a story and a mail."""

import socketserver
import threading
import time

import pytest

from farmd.lab import netns
from farmd.lab.plan import POOL_GROUP
from farmd.lab.pool import PoolFault
from farmd.lab.pool_site import PoolSite
from farmd.model.storydata import WHOLE_CLUSTER
from tests.lab.reloads import reload, rewrite
from tests.support.lab.inbox import Inbox

pytestmark = [pytest.mark.root, pytest.mark.lab]

NODES = ("node1", "node2", "node3")
RATE = 30
QUIET_S = 20
"""Long enough for a second mail about an outage."""


@pytest.fixture
def site(make_farm):
    """A site whose cluster sends mail to the first client. `site.mails` has the texts."""
    site = PoolSite(make_farm(clients=1, pool=True, console=True, timing="slow"))
    client = site.farm.lab.plan.client_hosts[0]
    address = (str(client.addresses[0].ip), 2525)
    with netns.in_namespace(client.namespace, lambda: socketserver.ThreadingTCPServer(address, Inbox)) as server:
        server.mails = site.mails = []
        threading.Thread(target=server.serve_forever, daemon=True).start()
        table = f'\n[notify]\nmail = ["ops@example.com"]\nsmtp = "{address[0]}:2525"\nsender = "farm@example.com"\n'
        rewrite(site.farm, NODES, lambda text: text + table)
        reload(site.farm, NODES)
        site.farm.wait(
            "all keep the verdict of node1", lambda: all(is_judged(site, node) for node in NODES), seconds=90
        )
        yield site
        server.shutdown()
        print(*site.mails, sep="\n")


def is_judged(site, node):
    api = site.farm.lab.api(node)
    verdict = api.verdict().data
    is_whole = (verdict["healthy"], verdict["reporter"], verdict["sources"]) == (True, "node1", list(NODES))
    return is_whole and api.reloaded().data["accepted"]


def state_at(site, node):
    return {service["name"]: service["state"] for service in site.farm.status(node)["verdicts"]}[POOL_GROUP]


def changes(site, nodes=NODES):
    return [event for node in nodes for event in site.farm.events(node) if event["type"] == "verdict.changed"]


def wait_mail(site, words, seconds=90):
    site.farm.wait(f"a mail says: {words}", lambda: any(words in mail for mail in site.mails), seconds=seconds)
    return next(mail for mail in site.mails if words in mail)


def test_errors_on_all_nodes_are_told_once_and_so_is_their_end(site):
    farm = site.farm
    with site.crowd(RATE):
        with site.fault(PoolFault.ERRORS, *NODES):
            outage = wait_mail(site, "pool is down")
            assert "farmctl help clients-get-errors" in outage
            assert [state_at(site, node) for node in NODES] == ["down"] * 3
            farm.lab.api("node1").reload()
            time.sleep(QUIET_S)
        wait_mail(site, "pool is served again. The cluster is healthy again")

    stories = farm.lab.api("node3").stories().data["stories"]
    assert [story["about"] for story in stories] == [WHOLE_CLUSTER] * 2
    assert [event["data"]["story"] for event in changes(site)] == [story["id"] for story in stories]
    assert len(site.mails) == 2
    assert all(farm.status(node)["healthy"] for node in NODES)


def test_another_node_tells_when_the_reporter_dies_and_a_failover_is_not_told_twice(site):
    with site.crowd(RATE), site.fault(PoolFault.ERRORS, *NODES):
        site.farm.lab.kill("node1")
        outage = wait_mail(site, "pool is down")
        time.sleep(QUIET_S)
        assert site.farm.lab.api("node3").verdict().data["reporter"] == "node2"

    assert "farmctl why node2-" in outage
    assert "farmctl help node-failed" in outage
    assert sorted(mail.startswith("node1 fell silent") for mail in site.mails) == [False, True]


def test_a_failover_during_an_outage_adds_one_mail_which_names_the_outage_too(site):
    with site.crowd(RATE), site.fault(PoolFault.ERRORS, *NODES):
        outage = wait_mail(site, "pool is down")
        site.farm.lab.kill("node3")
        failover = wait_mail(site, "node3 fell silent")
        time.sleep(QUIET_S)
        assert site.mails == [outage, failover]

    assert "pool answers with server errors" in outage
    assert "Wrong now: pool answers with server errors" in failover


def test_one_mail_names_two_faults_that_show_together(site):
    """A farmd may be away for over a minute before that is a fault."""
    site.farm.lab.kill_daemon("node3")
    site.farm.wait("it is missed", lambda: "farmd-stopped" in site.farm.problems("node1"), seconds=150)
    with site.crowd(RATE), site.fault(PoolFault.ERRORS, *NODES):
        mail = wait_mail(site, "pool is down")
        time.sleep(QUIET_S)

    assert "farmctl help clients-get-errors" in mail
    assert "farmctl help farmd-stopped" in mail
    assert site.mails == [mail]
