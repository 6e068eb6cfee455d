# SPDX-License-Identifier: Apache-2.0
"""Greedy clients on the reference site: the guide's commands, a real fail2ban, a power cut, a burst of SYNs."""

import json
import socket
import struct
import time

import pytest

from farmd.lab import netns, visits
from farmd.lab.plan import CRAWLER_ADDRESS, CROWD_ADDRESSES, VIP
from farmd.model.cluster.nodes import Power
from tests.servers.documents import ROOT, blocks, recipe
from tests.support.reference_site import MODULE_FILE, failed, share_changes, site_servers
from tests.support.website import HTTPS_PORT

pytestmark = pytest.mark.lab

GUIDE = "how-to/block-clients.md"
JAIL = """
[sshd]
enabled = false

[nginx-botsearch]
enabled = true
backend = polling
logpath = /var/log/bots.log
maxretry = 2
banaction = farmd
"""


@pytest.fixture(scope="module")
def site():
    with site_servers(("fail2ban",)) as site:
        site.run_on_all("sync --file-system /")  # The site's own files must outlast a power cut.
        site.form()
        yield site


def browsers():
    return visits.browsers(30, [visits.page()], present=60, stay_s=60)


def served(site, sources):
    """The addresses that get a page."""
    plan = [visits.PlannedVisit(0, str(source), source, (visits.page(0),)) for source in sources]
    with site.crowd(plan, timeout_s=5) as crowd:
        return {view.source for view in crowd.all_views() if view.is_served}


def lists(site):
    return [site.run(node, "farmctl block --list") for node in site.nodes]


def test_status_and_top_name_a_crawler_and_their_command_ends_the_overload(site):
    command = f"farmctl block {CRAWLER_ADDRESS} --for 1h"

    def says(words):
        return " ".join(site.run("node2", f"COLUMNS=300 farmctl {words} || :").split())

    with site.crowd(browsers()) as crowd:
        crowd.next_views(400)
        with site.crawler() as crawler:
            site.farm.wait("status names it", lambda: command in says("status"), seconds=90)
            site.farm.wait("top names it", lambda: command in says("top --once"), seconds=90)
            site.run("node2", command)
            blocked_s = time.monotonic()
            site.farm.wait("visitors are served", lambda: not failed(crowd.next_views(100)), seconds=90)
            assert "refused blocked until" in says(f"debug explain {CRAWLER_ADDRESS}")
            for node in site.nodes:
                assert site.run(node, f"ss -Htn state established dst {CRAWLER_ADDRESS}") == ""
        assert failed(crawler.views(blocked_s)) == crawler.views(blocked_s) != []
    site.run("node3", f"farmctl block --remove {CRAWLER_ADDRESS}")
    assert served(site, [CRAWLER_ADDRESS])
    site.forget_faults()


def test_a_patient_crawler_of_slow_pages_is_named_though_it_sends_few_packets(site):
    patient = [visits.PlannedVisit(0, f"crawler {n}", CRAWLER_ADDRESS, (visits.page(2),) * 99) for n in range(16)]
    with site.crowd(visits.browsers(4, [visits.page()], present=30, stay_s=60), timeout_s=20) as crowd:
        crowd.next_views(50)
        with site.crowd(patient, timeout_s=20):
            site.farm.wait(
                "status names it", lambda: str(CRAWLER_ADDRESS) in site.run("node2", "farmctl status || :"), seconds=60
            )
            listed = site.run("node2", "farmctl top --once --clients || :").partition("BUSIEST CLIENTS")[2]
    assert listed.splitlines()[1].split()[0] == str(CRAWLER_ADDRESS)
    site.forget_faults()


@pytest.fixture(scope="module")
def limited(site):
    (limits, *_) = blocks(ROOT / "docs" / GUIDE, "toml")
    site.write("node1", {MODULE_FILE: site.run("node1", f"cat {MODULE_FILE}") + limits.replace("true", "false")})
    site.run("node1", "farmctl apply")
    site.wait_healthy()


def test_with_the_guides_limits_a_crawler_fails_no_visitor(site, limited):
    with site.crowd(browsers()) as crowd, site.crawler() as crawler:
        crowd.next_views(450)
        counted = site.run("node1", "farmctl debug counters --node all")

    assert failed(crowd.all_views()) == []
    assert any(view.is_served for view in crawler.views())
    assert str(CRAWLER_ADDRESS) in counted


def syn(source, port):
    """An IPv4 packet. The kernel fills in its length and its own checksum."""
    ends = source.packed + VIP.packed
    tcp = struct.pack("!HHIIHH", port, HTTPS_PORT, port, 0, 0x5002, 1024)
    checksum = -(int.from_bytes(ends + tcp) + socket.IPPROTO_TCP + 20) % 0xFFFF
    return struct.pack("!B7xBB2x", 0x45, 64, socket.IPPROTO_TCP) + ends + tcp + struct.pack("!H2x", checksum)


def test_a_burst_of_syns_in_the_visitors_names_fails_none_and_moves_no_share(site, limited):
    """The visitors' host drops the answers, as a firewall does, so the handshakes stay open."""
    namespace = site.lab.plan.client_hosts[0].namespace
    chain = "chain in { type filter hook input priority 0; tcp dport 2000-2999 counter drop; }"
    assert not site.lab.exec("client1", ["nft", f"table ip burst {{ {chain}; }}"]).returncode
    view = site.farm.status("node1")["view"]["epoch"]
    with share_changes(site) as changes, site.crowd(browsers()) as crowd:
        with netns.in_namespace(
            namespace, lambda: socket.socket(type=socket.SOCK_RAW, proto=socket.IPPROTO_RAW)
        ) as raw:
            for port in range(2000, 2750):
                for source in CROWD_ADDRESSES:
                    raw.sendto(syn(source, port), (str(VIP), 0))
                time.sleep(0.005)
        crowd.next_views(150)

    answered = site.lab.exec("client1", ["nft", "list table ip burst"]).stdout.partition("packets")[2].split()[0]
    assert int(answered) > 30_000
    assert (failed(crowd.all_views()), changes, site.farm.status("node1")["view"]["epoch"]) == ([], [], view)


def test_a_ban_of_fail2ban_holds_on_all_nodes_and_outlasts_its_restart(site):
    bot = CROWD_ADDRESSES[0]
    site.write("node1", {"/etc/fail2ban/jail.d/shop.local": JAIL, "/var/log/bots.log": ""})
    site.run("node1", recipe("reference/blocks.md", "action.d"))
    line = f'{bot} - - [$(date "+%d/%b/%Y:%T %z")] \\"GET /wp-login.php HTTP/1.1\\" 404 0 \\"-\\" \\"bot\\"'
    site.run("node1", f'for n in 1 2; do echo "{line}"; done >>/var/log/bots.log')

    site.farm.wait(
        "all nodes have it", lambda: all(f"{bot} " in text and "until" in text for text in lists(site)), seconds=90
    )
    site.run("node1", "systemctl restart fail2ban")
    site.farm.wait("it remembers", lambda: str(bot) in site.run("node1", "fail2ban-client banned"), seconds=60)
    assert served(site, CROWD_ADDRESSES[:2]) == {CROWD_ADDRESSES[1]}

    site.run("node1", f"fail2ban-client unban {bot}")
    assert served(site, [bot])


def test_blocks_end_in_time_reach_a_node_that_was_away_and_spare_the_nodes(site):
    early, late = CROWD_ADDRESSES[18:34], CROWD_ADDRESSES[34:50]
    refused = site.lab.server("node1").run(["farmctl", "block", "--file", "-"], text=f"{late[0]}\r\n10.77.0\r\n")
    assert (bool(refused.returncode), "stdin:2" in refused.stderr, served(site, late[:1])) == (True, True, {late[0]})
    site.run("node3", f"farmctl block {early[0]}/28 10.77.0.0/27")

    site.lab.power("node3", Power.CUT)
    site.farm.wait_serving(["node1", "node2"])
    site.run("node1", f"farmctl block --remove {early[0]}/28; farmctl block {early[0]} --for 2s")
    assert json.loads(site.run("node2", f"farmctl --json block {late[0]}/28"))["data"]["pending_nodes"] == ["node3"]
    site.lab.power("node3", Power.ON)
    site.wait_healthy()

    site.farm.wait("all agree", lambda: len(set(lists(site))) == 1)
    assert served(site, (*early, *late)) == set(early)
