# SPDX-License-Identifier: Apache-2.0
"""PostgreSQL on two real servers, with PgBouncer or HAProxy in front as the documents say.

    FARMD_SWAPS=20 pytest -s tests/servers/test_fronted.py -k pgbouncer      prints how long clients wait in a swap

Needs the package that `make deb` builds.
"""

from __future__ import annotations

import contextlib
import http.client
import os
import re
import statistics
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import groupby
from pathlib import Path

import pytest

from farmd.config.farm.values import HEALTH_PORT, Delivery
from farmd.lab import netns
from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from farmd.lab.plan import VIP
from tests.servers import database
from tests.servers.campaign import Campaign
from tests.servers.conftest import MakeServers
from tests.servers.database import NODES, PAIR, Commits, committing_clients, goes_on, in_order, must, other
from tests.servers.documents import recipe
from tests.servers.harms import Victims

pytestmark = pytest.mark.lab

SWAPS = int(os.environ.get("FARMD_SWAPS", "2"))
POOL = "10.77.0.210"
"""One of the addresses of client1."""
PGBOUNCER = f"""\
[databases]
postgres = host={VIP}
[pgbouncer]
pool_mode = transaction
listen_addr = {POOL}
listen_port = 6432
unix_socket_dir =
auth_type = trust
admin_users = postgres
user = nobody
"""
HEALTH = "/health/module/db/primary"
HAPROXY = f"""\
defaults
timeout connect 1s
timeout client 1h
timeout server 1h
timeout check 2s
listen db
mode tcp
bind {VIP}:5432
default-server on-marked-down shutdown-sessions
"""


def test_clients_of_pgbouncer_see_no_error_in_a_swap(make_servers: MakeServers, tmp_path: Path) -> None:
    lab = database.cloned_farm(make_servers)
    database.add_database(lab)
    start_pgbouncer(lab, tmp_path)
    add_scripts(lab)

    pauses_s = []
    with committing_clients(lab, tmp_path, f"{POOL}:6432") as commits:
        for _ in range(SWAPS):
            node, began_ns = database.primary(lab), time.monotonic_ns()
            must(lab, node, "farmctl", "switchover", "db")
            pauses_s.append(pause_s(lab, commits, other(node), began_ns))
            say(f"swap to {other(node)}: {pauses_s[-1]:.2f} s without a commit")

    errors = [line for line in (tmp_path / "ledger").read_text().splitlines() if " lost " in line]
    say(f"{SWAPS} swaps: median {statistics.median(pauses_s):.2f} s, {commits.count()} commits, {len(errors)} errors")
    assert errors == []
    assert len({commit.server for commit in commits.seen()}) == SWAPS + 1


@pytest.fixture(scope="module")
def lab(module_servers: MakeServers, package: Path, tmp_path_factory: pytest.TempPathFactory) -> Lab:
    """The database behind HAProxy."""
    lab = module_servers(len(NODES), clients=1, packages=database.PACKAGES, delivery=Delivery.EXTERNAL)
    balancer = lab.plan.host("balancer").namespace
    # `farmctl init` refuses a VIP for which another host answers.
    netns.ip_batch(balancer, f"address del {VIP}/32 dev eth0\n")
    database.form_farm(lab, package, delivery="external")
    netns.ip_batch(balancer, f"address add {VIP}/32 dev eth0\n")
    start_haproxy(lab, tmp_path_factory.mktemp("haproxy"))
    database.add_database(lab)
    return lab


def test_haproxy_follows_the_primary(lab: Lab, tmp_path: Path) -> None:
    wait_health(lab, [200, 503, 503])
    with committing_clients(lab, tmp_path) as commits, watching_health(lab) as said_yes:
        began_ns = time.monotonic_ns()
        must(lab, "node1", "farmctl", "switchover", "db")
        say(f"swap: {pause_s(lab, commits, 'node2', began_ns):.2f} s without a commit")
        wait_health(lab, [503, 200, 503])
        wait_health(lab, [200, 503, 503], "/health/module/db/secondary")

        began_ns = time.monotonic_ns()
        database.lose_power(lab, "node2")
        database.wait_state(lab, "node1", "ALONE (Ready)")
        goes_on(lab, commits)
        wait_health(lab, [200, None, 503])
        database.get_power(lab, "node2")
        say(f"power cut: {pause_s(lab, commits, 'node1', began_ns):.2f} s without a commit")
        wait_health(lab, [200, 503, 503])

    say(f"{commits.count()} commits")
    # Two that say yes at the same time would take turns here.
    assert [node for node, _ in groupby(said_yes)] == ["node1", "node2", "node1"]


@pytest.mark.parametrize("harm", ["cable", "frozen-reads"])
def test_haproxy_leaves_a_primary_that_runs_on(lab: Lab, tmp_path: Path, harm: str) -> None:
    with watching_health(lab) as said_yes:
        (turn,) = Campaign(lab, tmp_path).turns([harm])
    assert [node for node, _ in groupby(said_yes)] == [turn.node, other(turn.node)]


def test_a_reply_that_the_fence_has_held_back_is_never_delivered(lab: Lab) -> None:
    """The client is one of a balancer that does not close its connections to a node that is down."""
    node, victims = database.primary(lab), Victims(lab, {"db": "postgresql@15-main"})
    with database.asking_on(lab, "client1", str(lab.plan.host(node).addresses[0].ip), "1") as newest_answer:
        victims.signal(node, "STOP", *victims.daemons)
        database.wait_state(lab, other(node), "ALONE (Ready)")
        before = newest_answer()
        victims.signal(node, "CONT", *victims.daemons)
        in_order(lab, other(node))
        Farm(lab).wait("no socket is left", lambda: not must(lab, node, "ss", "-Htn", "sport", "5432"))
        assert newest_answer() == before


def test_no_server_asks_for_the_clients_of_a_stopped_module(lab: Lab) -> None:
    primary = database.primary(lab)
    for node in (other(primary), primary):
        must(lab, node, "farmctl", "module", "stop", "db")
    wait_health(lab, [503, 503, 503])


def say(text: str) -> None:
    sys.stdout.write(f"{text}\n")


def pause_s(lab: Lab, commits: Commits, primary: str, began_ns: int) -> float:
    """The longest time without a commit from then until this node is primary, and clients commit."""
    in_order(lab, primary)
    goes_on(lab, commits)
    from_ns, until_ns = commits.pause_ns(began_ns)
    return (until_ns - from_ns) / 1e9


def start_pgbouncer(lab: Lab, folder: Path) -> None:
    """On client1; it ends with the lab."""
    netns.require_tools({"pgbouncer": "pgbouncer"})
    users = lab.plan.directory / "users.txt"  # The user nobody cannot read the test's folder.
    users.write_text('"postgres" ""\n')
    (folder / "pgbouncer.ini").write_text(f"{PGBOUNCER}auth_file = {users}\n")
    command = ["pgbouncer", str(folder / "pgbouncer.ini")]
    netns.start_detached(lab.plan.host("client1").namespace, command, log=folder / "pgbouncer.log")
    ask = ["psql", "-h", POOL, "-p", "6432", "-U", "postgres", "-c", "SELECT 1"]
    Farm(lab).wait("PgBouncer answers", lambda: lab.exec("client1", ask).returncode == 0)


def add_scripts(lab: Lab) -> None:
    """Give the module the two scripts of docs/reference/databases.md, in the way that it describes."""
    for node in PAIR:
        must(lab, node, "sh", "-c", f"echo {POOL} pool.example.com >> /etc/hosts")
    must(lab, "node1", "sh", "-c", "cp -rL /etc/farmd/modules/db /srv/db && mkdir -p /srv/db/bin")
    for name in ("stop_prim", "start_prim"):
        script = lab.server("node1").path(f"/srv/db/bin/{name}")
        script.write_text(recipe("reference/databases.md", f"# bin/{name},"))
        script.chmod(0o755)
    must(lab, "node1", "farmctl", "module", "add", "/srv/db", "--yes")
    there = lab.server("node2").path("/etc/farmd/modules/db/bin/start_prim")
    Farm(lab).wait("node2 has the scripts", there.exists)
    in_order(lab, database.primary(lab))


def start_haproxy(lab: Lab, folder: Path) -> None:
    """With the backend of docs/reference/load-balancers.md, for the database; it ends with the lab."""
    backend = recipe("reference/load-balancers.md", "option httpchk").replace("/health/rule/http", HEALTH)
    backend = re.sub(r"192\.0\.2\.(\d+):80", r"10.77.0.\1:5432", backend)
    (folder / "haproxy.cfg").write_text(HAPROXY + backend)
    command = ["haproxy", "-db", "-f", str(folder / "haproxy.cfg")]
    netns.start_detached(lab.plan.host("balancer").namespace, command, log=folder / "haproxy.log")


def health(lab: Lab, path: str = HEALTH) -> list[int | None]:
    """The status with which each node answers the balancer; None if it does not."""

    def ask(node: str) -> int | None:
        address = str(lab.plan.host(node).addresses[0].ip)
        with contextlib.closing(http.client.HTTPConnection(address, HEALTH_PORT, timeout=5)) as connection:
            try:
                connection.request("GET", path)
                return connection.getresponse().status
            except (OSError, http.client.HTTPException):
                return None

    return netns.in_namespace(lab.plan.host("balancer").namespace, lambda: [ask(node) for node in NODES])


def wait_health(lab: Lab, wanted: list[int | None], path: str = HEALTH) -> None:
    Farm(lab).wait(f"the nodes answer {wanted}", lambda: health(lab, path) == wanted)


@contextlib.contextmanager
def watching_health(lab: Lab) -> Iterator[list[str]]:
    """Ask the nodes in turn, again and again; yields who has said 200, in order of time."""
    said_yes: list[str] = []
    enough = threading.Event()

    def watch() -> None:
        while not enough.wait(0.1):
            said_yes.extend(node for node, status in zip(NODES, health(lab), strict=True) if status == 200)

    with ThreadPoolExecutor(1) as pool:
        watcher = pool.submit(watch)
        try:
            Farm(lab).wait("the first primary has said yes", lambda: bool(said_yes))
            yield said_yes
            count = len(said_yes)
            Farm(lab).wait("the last one has, too", lambda: len(said_yes) > count)
        finally:
            enough.set()
        watcher.result()
