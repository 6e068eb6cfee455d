# SPDX-License-Identifier: Apache-2.0
"""PostgreSQL on two real servers that take over from each other; a third one has a vote. Every commit is counted."""

from __future__ import annotations

import contextlib
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import IO

from farmd.base.errors import FarmError
from farmd.lab import netns
from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from farmd.lab.plan import GATEWAY, VIP
from farmd.model.cluster.nodes import Power
from tests.servers import committing
from tests.servers.bytecode import install_on_all

NODES = ["node1", "node2", "node3"]
PAIR = NODES[:2]
PACKAGES = ("postgresql",)
ETCD = f"etcd://{GATEWAY}:2379"
_FARM_TOML = "/etc/farmd/farm.toml"
SERVES = ("PRIM (Ready)", "ALONE (Ready)")
LISTEN = """\
conf=/etc/postgresql/15/main
echo "listen_addresses = '*'" >> $conf/conf.d/lab.conf
echo "host all all 10.77.0.0/24 trust" >> $conf/pg_hba.conf
"""
PREPARE = f"""\
set -e
# Data that was moved to a larger disk, and a log on a faster one: on this server only.
systemctl stop postgresql@15-main
mkdir /data /ssd
mv /var/lib/postgresql/15/main /data/pg
ln -s /data/pg /var/lib/postgresql/15/main
mv /data/pg/pg_wal /ssd/wal
ln -s /ssd/wal /data/pg/pg_wal
{LISTEN}"""


@dataclass(frozen=True, slots=True, order=True)
class Commit:
    """What a client was told: this row is committed."""

    at_ns: int
    """CLOCK_MONOTONIC."""
    client: int
    row: int
    server: float
    """When the PostgreSQL that said so had started: a name for each run of it."""


class Commits:
    """What clients have been told is committed, from the ledger that they write."""

    def __init__(self, ledger: Path) -> None:
        """Begins a new one."""
        ledger.write_text("")
        self._ledger, self._read_bytes = ledger, 0
        self._seen: list[Commit] = []

    def seen(self) -> list[Commit]:
        """All of them, in order of time."""
        with self._ledger.open("rb") as file:
            file.seek(self._read_bytes)
            whole, end, _ = file.read().rpartition(b"\n")
        self._read_bytes += len(whole + end)
        found = []
        for at, client, row, server, *_ in (line.split() for line in whole.splitlines()):
            if row != b"lost":
                found.append(Commit(int(at), int(client), int(row), float(server)))
        if found:
            self._seen = sorted(self._seen + found)
        return self._seen

    def count(self) -> int:
        """How many there are."""
        return len(self.seen())

    def pause_ns(self, after_ns: int) -> tuple[int, int]:
        """The longest time without any commit since then: its begin and its end."""
        times = [after_ns, *(commit.at_ns for commit in self.seen() if commit.at_ns > after_ns)]
        return max(pairwise(times), key=lambda pair: pair[1] - pair[0])

    def two_servers(self) -> list[tuple[Commit, Commit]]:
        """Commits that an earlier server acknowledged after a later one had begun to."""
        return [(one, other) for one, other in pairwise(self.seen()) if other.server < one.server]


@contextlib.contextmanager
def etcd_runs(lab: Lab, folder: Path) -> Iterator[subprocess.Popen[bytes]]:
    """The store `ETCD`, on the lab's gateway."""
    url = ETCD.replace("etcd:", "http:")
    command = ["etcd", f"--data-dir={folder}", "--log-level=error"]
    command += [f"--listen-client-urls={url}", f"--advertise-client-urls={url}"]
    with subprocess.Popen(netns.enter(lab.plan.switch, command)) as etcd:
        try:
            yield etcd
        finally:
            etcd.terminate()


def form_farm(lab: Lab, package: Path, *, delivery: str = "", nodes: Sequence[str] = (), has_vip: bool = True) -> None:
    """Install farmd on `nodes` or on all, and join them as a person does. `delivery`: "" is what `init` chooses."""
    nodes = nodes or [host.name for host in lab.plan.members]
    install_on_all(lab, package, nodes)
    for node in nodes:
        lab.server(node).run(["ip", "route", "add", "default", "via", str(GATEWAY)])
    must(lab, "node1", "farmctl", "init", *(["--vip", str(VIP), "--port", "80"] if has_vip else []))
    if delivery:
        change = rf'/^(virtual_mac|delivery)/d; s/^\[farm\]$/&\ndelivery = "{delivery}"/'
        must(lab, "node1", "sed", "-i", "-E", change, _FARM_TOML)
        must(lab, "node1", "farmctl", "apply")
    for node in nodes[1:]:
        invitation = json.loads(must(lab, "node1", "farmctl", "--json", "invite"))["data"]
        must(lab, node, "farmctl", "join", invitation["address"], invitation["token"])
    Farm(lab).wait_serving(nodes, seconds=180)


def add_module(lab: Lab, ready: str, name: str, words: str, seconds: float = 180) -> None:
    """Add a ready module as a person does on node 1, whose data count."""
    must(lab, "node1", *f"farmctl module add {ready} --vip {VIP} --with node2 --name {name} --yes {words}".split())
    wait_listed(lab, "node1", name, "PRIM  ", seconds)
    wait_listed(lab, "node2", name, "SECOND  Ready")


def wait_listed(lab: Lab, node: str, name: str, said: str, seconds: float = 180) -> None:
    """Until the module has each state and readiness in `said`, such as "SECOND Ready"."""

    def is_so() -> bool:
        with suppress(FarmError):
            module = lab.api(node).module(name).data
            return set(said.split()) <= {module["state"], module["readiness"]}
        return False

    Farm(lab).wait(f"{name} is {said.strip()} on {node}", is_so, seconds=seconds)


def wait_mirror_removed(lab: Lab, node: str) -> None:
    Farm(lab).wait(
        f"{node} has no mirror db",
        lambda: all(mirror["name"] != "db" for mirror in lab.api(node).mirrors().data["mirrors"]),
        seconds=120,
    )


def protect(lab: Lab, package: Path, *, delivery: str = "") -> None:
    """PostgreSQL on node 1 becomes the module `db`, with a replica on node 2."""
    form_farm(lab, package, delivery=delivery)
    add_database(lab)


def cloned_farm(make_servers) -> Lab:
    """Return a farm of three servers that have PostgreSQL, and no module yet."""
    return make_servers(len(NODES), clients=1, packages=PACKAGES, clone_of=form_farm)


def add_database(lab: Lab) -> None:
    """As `protect`, in a farm that is there."""
    must(lab, "node1", "sh", "-c", PREPARE)
    must(lab, "node1", "systemctl", "restart", "postgresql@15-main")
    assert sql(lab, "CREATE TABLE t (client int, n int, PRIMARY KEY (client, n))", "10.77.0.11") == "CREATE TABLE\n"
    add_module(lab, "postgresql", "db", "")
    in_order(lab, "node1")


def must(lab: Lab, node: str, *command: str) -> str:
    """What a command writes that has to succeed on a server."""
    done = lab.server(node).run(command)
    assert done.returncode == 0, done.stderr
    return done.stdout


def sql(lab: Lab, text: str, address: str = str(VIP)) -> str:
    """What PostgreSQL answers to a client. Raises FarmError if it does not."""
    done = lab.exec("client1", ["psql", "-h", address, "-U", "postgres", "-At", "-c", text])
    if done.returncode:
        raise FarmError("PostgreSQL", done.stderr.strip(), "See its log")
    return done.stdout


def state(lab: Lab, node: str, name: str = "db") -> str:
    """The module's state on a server; "" if its farmd does not answer."""
    try:
        module = lab.api(node).module(name).data
    except FarmError:
        return ""
    return f"{module['state']} ({module['readiness']})"


def wait_state(lab: Lab, node: str, wanted: str | tuple[str, ...], seconds: float = 120, name: str = "db") -> None:
    """Until the module's state begins like this, or like one of these."""
    Farm(lab).wait(f"{name} is {wanted} on {node}", lambda: state(lab, node, name).startswith(wanted), seconds=seconds)


def in_order(lab: Lab, primary: str) -> None:
    """Until both nodes do their part."""
    wait_state(lab, primary, "PRIM (Ready)")
    wait_state(lab, other(primary), "SECOND (Ready)")
    Farm(lab).wait("the VIP answers", lambda: sql(lab, "SELECT 1") == "1\n", seconds=60)


def other(node: str) -> str:
    """The other one of the two."""
    return PAIR[1 - PAIR.index(node)]


def primary(lab: Lab) -> str:
    """The node that has the module now."""
    found: list[str] = []

    def one_serves() -> bool:
        found[:] = [node for node in PAIR if state(lab, node) in SERVES]
        return len(found) == 1

    Farm(lab).wait("one node serves", one_serves, seconds=120)
    return found[0]


@contextlib.contextmanager
def committing_clients(lab: Lab, folder: Path, address: str = str(VIP), kept_at: str = str(VIP)) -> Iterator[Commits]:
    """Clients that commit all the time. At the end every row that they were told of must be there, and never may two
    servers have served at once. `kept_at`: where the table is emptied and looked up.
    """
    ledger = folder / "ledger"
    commits = Commits(ledger)
    sources = [f"10.77.0.{201 + number}" for number in range(4)]
    sql(lab, "TRUNCATE t", kept_at)
    script = [sys.executable, str(Path(committing.__file__)), str(ledger), address, *sources]
    process = subprocess.Popen(netns.enter(lab.plan.host("client1").namespace, script), start_new_session=True)
    try:
        goes_on(lab, commits)
        yield commits
        goes_on(lab, commits)
    finally:
        process.kill()
        process.wait()
    there = {tuple(map(int, line.split("|"))) for line in sql(lab, "SELECT client, n FROM t", kept_at).splitlines()}
    lost = [commit for commit in commits.seen() if (commit.client, commit.row) not in there]
    assert lost == []
    assert commits.two_servers() == []


@contextlib.contextmanager
def _client(lab: Lab, script: str, out: IO[bytes] | int, host: str = "client1") -> Iterator[None]:
    """A script of bash on the client's host or on a server, until the block ends."""
    bash = ["bash", "-c", script]
    inside = lab.server(host).command(bash) if host in NODES else netns.enter(lab.plan.host(host).namespace, bash)
    process = subprocess.Popen(inside, stdout=out, stderr=subprocess.DEVNULL, start_new_session=True)
    try:
        yield
    finally:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()


@contextlib.contextmanager
def asking_on(lab: Lab, host: str, address: str, text: str) -> Iterator[Callable[[], float]]:
    """One connection from `host` that asks for the value `text` again and again, with asynchronous commits.

    Yields what says when the server made the last answer that has come: seconds since 1970, 0 before the first.
    """
    text = f"SELECT extract(epoch FROM clock_timestamp()), {text}"
    script = f"psql -h {address} -U postgres -Atq <<< 'SET synchronous_commit = off; {text} \\watch 0.02'"
    with tempfile.NamedTemporaryFile() as out, _client(lab, script, out, host):

        def newest() -> float:
            return max(map(float, re.findall(r"(?m)^([\d.]+)\|", Path(out.name).read_text())), default=0.0)

        Farm(lab).wait(f"{address} answers {host}", lambda: newest() > 0)
        yield newest


@contextlib.contextmanager
def under_pgbench(lab: Lab) -> Iterator[None]:
    """pgbench with four clients, which begins anew whenever it has lost its connections."""
    pgbench = f"pgbench -h {VIP} -U postgres postgres"
    made = lab.exec("client1", [*pgbench.split(), "--initialize", "--scale=4"])
    assert made.returncode == 0, made.stderr
    with _client(lab, f"while :; do {pgbench} --no-vacuum --client=4 --time=3600; sleep .2; done", subprocess.DEVNULL):
        yield


def goes_on(lab: Lab, commits: Commits, rows: int = 50) -> None:
    """Until clients have committed so many more rows."""
    goal = commits.count() + rows
    Farm(lab).wait("clients commit", lambda: commits.count() >= goal, seconds=120)


def lose_power(lab: Lab, *nodes: str) -> None:
    """Their cables first: a dead server's kernel says goodbye to nobody."""
    for node in nodes:
        lab.link_down(node, 0)
    for node in nodes:
        lab.power(node, Power.CUT)


def get_power(lab: Lab, *nodes: str) -> None:
    """Cables in, and on."""
    for node in nodes:
        lab.link_up(node, 0)
        lab.power(node, Power.ON)
