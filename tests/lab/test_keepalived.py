# SPDX-License-Identifier: Apache-2.0
"""Beside Debian's keepalived: the same files and faults give clients the same, and the take-over loses nothing."""

from __future__ import annotations

import itertools
import signal
import socket
import sys
import tempfile
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest

from farmd.lab import netns
from tests.lab.floating import FLOATING, described_on_failure, farmctl_on, shell
from tests.lab.keepalived import lvs
from tests.lab.keepalived.director import director
from tests.lab.keepalived.running import PAIR, Keepalived, Placed, play, undisturbed_client, visitor, who_serves
from tests.lab.keepalived.scenarios import LABS, block

pytestmark = [
    pytest.mark.root,
    pytest.mark.lab,
    pytest.mark.long,
    pytest.mark.timeout(600),
    pytest.mark.rotates(1, group="keepalived"),
]


@pytest.fixture
def open_folder():
    """One that scripts of any user can reach."""
    with tempfile.TemporaryDirectory(prefix="farmd-keepalived-", ignore_cleanup_errors=True) as folder:
        Path(folder).chmod(0o755)
        yield Path(folder)


def said(done):
    return " ".join((done.stdout + done.stderr).split())


def drop(farm, node, port):
    chain = "add table ip shut; add chain ip shut in { type filter hook input priority 0; }"
    return (
        f"ip netns exec {farm.lab.plan.host(node).namespace} nft '{chain}; add rule ip shut in tcp dport {port} drop'"
    )


@pytest.mark.parametrize("lab", LABS)
def test_clients_fare_alike_under_keepalived_and_after_the_import(open_folder, make_farm, lab):
    farm = make_farm(console=True, networks=2)
    numbers = itertools.count()
    turns = [[Placed(one, next(numbers), farm.lab.plan.name, open_folder) for one in turn] for turn in LABS[lab]]
    placed = list(itertools.chain(*turns))
    assert all(one.run(one.scenario.setup) for one in placed)
    vips = [vip for one in placed for vip in one.vips]
    keepalived = Keepalived(farm, "".join(one.fill(one.scenario.conf) for one in placed))
    with described_on_failure(farm), keepalived.running(vips):
        for turn in turns:
            play(farm, turn, "keepalived")
        farm.wait_serving([*PAIR, "node3"], seconds=90)
        keepalived.import_files()
        assert keepalived.take_over().returncode == 0
        assert keepalived.runs_on() == []
        for turn in turns:
            play(farm, turn, "farmd")


def test_a_take_over_goes_back_if_it_loses_a_service_and_a_rehearsal_finds_a_bad_standby(make_farm):
    farm = make_farm(console=True)
    lines = ("interface eth0", "virtual_router_id 51", "@node1 priority 150", "nopreempt")
    routes = block("virtual_routes", "10.98.0.0/24 dev eth0", "fd98::/64 dev eth0")
    keepalived = Keepalived(farm, block("vrrp_instance front", *lines, routes, block("virtual_ipaddress", FLOATING)))
    pid = keepalived.folder / "udp.pid"
    listen = "import signal, socket; s = socket.socket(type=socket.SOCK_DGRAM); s.bind(('', 514)); signal.pause()"
    shell(farm, "node1", f'{sys.executable} -c "{listen}" >/dev/null 2>&1 & echo $! >{pid}')

    def is_given_back(done):
        assert "keepalived runs as before" in said(done)
        assert (keepalived.runs_on(), farm.lab.api("node1").modules().data["modules"]) == (PAIR, [])
        assert len(shell(farm, "node1", "ip -4 route show proto 18; ip -6 route show proto 18").splitlines()) == 2
        return done.returncode != 0

    with described_on_failure(farm), keepalived.running([FLOATING]):
        keepalived.import_files()
        with undisturbed_client(farm, FLOATING):
            assert is_given_back(
                keepalived.take_over(stop=f"ip netns identify | grep -q n2$ && {{ {keepalived.stop}; }}")
            )
            lossy = keepalived.take_over(stop=f"kill $(cat {pid}); {drop(farm, 'node1', 81)}; {keepalived.stop}")
            assert is_given_back(lossy)
            assert f"{FLOATING} 514/udp and {FLOATING} 81/tcp: answered under keepalived" in said(lossy)
            shell(farm, "node1", "nft delete table ip shut")
            shell(farm, "node2", drop(farm, "node2", 81))
            assert keepalived.take_over().returncode == 0
        assert keepalived.runs_on() == []

        rehearse = ("import", "rehearse", str(keepalived.folder / "out"), "--yes")
        failed = farmctl_on(farm, "node1", *rehearse)
        assert f"{FLOATING} 81/tcp: no answer after the move to node2" in said(failed)
        farm.wait("the VIP is back", lambda: who_serves(farm, FLOATING, 81) == "node1")
        passed = farmctl_on(farm, "node1", *rehearse, "--ignore-port", "81")
        assert passed.returncode == 0, passed.stderr
        assert who_serves(farm, FLOATING) == "node1"


def test_a_killed_take_over_goes_on_where_the_directors_are_nodes_and_have_a_floating_vip_too(make_farm):
    """Only keepalived's VRRP runs here, so its master serves the virtual server alone."""
    farm = make_farm(console=True)
    floating = "10.77.0.151"
    lines = ("interface eth0", "virtual_router_id 51", "@node1 priority 150")
    conf = block("vrrp_instance front", *lines, block("virtual_ipaddress", lvs.VIP, floating))
    keepalived = Keepalived(farm, conf + lvs.virtual_server(80, "protocol TCP", check=block("TCP_CHECK")))
    with described_on_failure(farm), keepalived.running([floating]), ThreadPoolExecutor() as threads:
        keepalived.import_files()
        killed = threads.submit(keepalived.take_over)
        farm.wait("the backup is stopped", lambda: "node2" not in keepalived.runs_on() or killed.done(), seconds=120)
        namespace = farm.lab.plan.host("node2").namespace
        for process in netns.processes(namespace):
            with suppress(OSError):
                if "take-over" in Path(f"/proc/{process.pid}/cmdline").read_text().split("\0"):
                    netns.send_signal(namespace, process, signal.SIGKILL)
        assert killed.result().returncode == -signal.SIGKILL

        done = keepalived.take_over("--rehearse")
        assert "comparing what answers" in said(done)
        assert "The rehearsal has passed" in said(done)
        assert {who_serves(farm, lvs.VIP) for _ in range(100)} == set(PAIR)
        assert (keepalived.runs_on(), who_serves(farm, floating)) == ([], "node1")


def play_lvs(farm):
    def has_share(port, share):
        kind = socket.SOCK_DGRAM if port == lvs.DATAGRAMS else socket.SOCK_STREAM
        asked = (who_serves(farm, lvs.VIP, port, kind=kind) for _ in range(200))
        served = Counter(itertools.takewhile(PAIR.__contains__, asked))
        print(port, dict(served))
        return served.total() == 200 and abs(served["node1"] / 200 - share) <= share / 8

    for command, shares in lvs.STEPS:
        shell(farm, "node1", command.replace("HEALTH", str(farm.lab.plan.directory / "health-node1")))
        for port, share in shares.items():
            farm.wait(f"node1 has {share} of port {port}", lambda: has_share(port, share), seconds=60)  # noqa: B023
    sources = [str(one.ip) for one in farm.lab.plan.host("client1").addresses if one.version == 4]
    for port in (lvs.BY_SOURCE, lvs.PERSISTENT):
        nodes = {frozenset(who_serves(farm, lvs.VIP, port, source) for _ in range(4)) for source in sources}
        assert nodes == {frozenset([node]) for node in PAIR}


def test_the_real_servers_of_an_lvs_director_serve_alike_without_it(make_farm):
    farm = make_farm(console=True, clients=1, client_addresses=50)
    folder = farm.lab.plan.directory
    for node in PAIR:
        (folder / f"health-{node}").write_text("200 well")
        shell(farm, node, f"sysctl net.ipv4.conf.all.arp_ignore=1; ip address add {lvs.VIP}/32 dev lo")
        server = [sys.executable, "-c", lvs.REAL_SERVER, node, str(folder / f"health-{node}")]
        netns.start_detached(farm.lab.plan.host(node).namespace, server, log=folder / "real-servers.log")
    with described_on_failure(farm), director(farm, lvs.CONF) as (file, orders):

        def take_over(stop):
            commands = ("--stop-command", stop, "--start-command", f"nft delete table ip shut; echo start >{orders}")
            done = farmctl_on(farm, "node1", "import", "take-over", str(folder / "out"), "--yes", *commands)
            print(done.stdout, done.stderr)
            return done

        farm.wait("the director serves", lambda: who_serves(farm, lvs.VIP, lvs.EQUAL), seconds=180)
        play_lvs(farm)
        imported = farmctl_on(farm, "node1", "import", "keepalived", f"director={file}", "-o", str(folder / "out"))
        print(imported.stdout, imported.stderr)

        with visitor(farm, lvs.VIP, lvs.WEIGHTED):
            lossy = take_over("; ".join([*(drop(farm, node, lvs.EQUAL) for node in PAIR), f"echo stop >{orders}"]))
        assert f"{lvs.VIP} {lvs.EQUAL}/tcp: answered under keepalived" in said(lossy)
        assert "keepalived runs as before" in said(lossy)
        shell(farm, "node2", "nft delete table ip shut")
        farm.wait("the director serves again", lambda: who_serves(farm, lvs.VIP, lvs.EQUAL))

        with visitor(farm, lvs.VIP, lvs.WEIGHTED) as answers:
            assert take_over(f'echo "{lvs.MUTE}" >{orders}').returncode == 0
        assert answers[-1]
        orders.write_text("stop\n")
        play_lvs(farm)
