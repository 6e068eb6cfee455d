# SPDX-License-Identifier: Apache-2.0
"""A shop on three whole servers with the default settings: an application, two workers and PostgreSQL.

    with open_shop(package) as shop, Customers(shop) as customers:
        with misfortunes.no_processes(shop, shop.primary()):
            customers.wait_served()
        shop.wait_healthy()

The database is the module `db`, at first on node1 and node2. node3 has PostgreSQL installed, and stopped.
"""

import contextlib
import json
import shutil
import subprocess
from pathlib import Path

from farmd.lab.farm import Farm
from farmd.lab.plan import GATEWAY, VIP, LabPlan
from tests.lab.conftest import lab_name
from tests.servers import database, misfortunes
from tests.servers.bytecode import install, install_on_all
from tests.servers.cloning import Servers
from tests.servers.database import must

PACKAGES = ("postgresql", "haproxy", "python3-psycopg2")
_PREPARE = f"""
ip route add default via {GATEWAY}
echo nameserver 127.0.0.1 > /etc/resolv.conf
systemctl disable -q --now nginx haproxy
systemctl daemon-reexec  # For its clock.
"""
_NO_DATABASE = "systemctl disable -q --now postgresql; systemctl stop postgresql@15-main"
_TABLES = """
CREATE TABLE orders (id text PRIMARY KEY, body text);
CREATE TABLE jobs (id text PRIMARY KEY, queue text, done bool DEFAULT false);
CREATE INDEX ON jobs (queue) WHERE NOT done
"""


class Shop(Servers):
    """The lab, and what an administrator does in it."""

    def __init__(self, plan):
        super().__init__(plan)
        self.nodes = [host.name for host in plan.members]
        """Those that are not gone for good."""

    def primary(self):
        """Return the node that runs the database, once exactly one does."""
        running = []

        def runs_once():
            running[:] = self.running("postgresql@15-main")
            return len(running) == 1

        Farm(self).wait("one node runs the database", runs_once, seconds=120)
        return running[0]

    def running(self, unit):
        """Return the nodes on which `unit` has a process. No farmd is asked."""
        return [node for node in self.nodes if misfortunes.processes(self, node, unit)]

    def check(self, node):
        """Return the exit status of `farmctl status --check` and its data, which are empty if it has printed none."""
        try:
            done = self.server(node).run(["timeout", "30", "farmctl", "--json", "status", "--check"], timeout=40)
        except subprocess.TimeoutExpired:
            return 124, {}
        return done.returncode, json.loads(done.stdout or "{}").get("data") or {}

    def wait_healthy(self, seconds=120):
        """Until `status --check` passes on all nodes."""
        try:
            Farm(self).wait("healthy", lambda: all(self.check(node)[0] == 0 for node in self.nodes), seconds=seconds)
        except Exception as error:
            error.add_note(self.report())
            raise

    def report(self, events=60):
        """Return what the nodes say, for a failed test: their logs end with the lab."""
        script = f"timeout 20 farmctl status --verbose; timeout 20 farmctl events --limit {events}"
        answers = {node: self.server(node).run(["sh", "-c", script]) for node in self.nodes}
        return "".join(f"--- {node}\n{done.stdout}{done.stderr}" for node, done in answers.items())

    def shorten_wait(self):
        """Make up for a node that has been gone for 20 seconds."""
        must(self, "node1", "sed", "-i", r's/^\[farm\]$/&\nheal_after = "20s"/', "/etc/farmd/farm.toml")
        must(self, "node1", "farmctl", "apply", "--yes")
        self.wait_healthy()

    def join_fresh_server(self, package):
        """Add a server that has PostgreSQL, and let it join. Return its name."""
        node = self.add_server().name
        self.prepare(node, _NO_DATABASE)
        install(self, node, package)
        self.join(node)
        self.nodes.append(node)
        return node

    def prepare(self, node, script):
        """Do what comes before farmd's installation, and run `script`."""
        misfortunes.give_own_clock(self, node)
        must(self, node, "sh", "-ec", f"{_PREPARE}\n{script}")

    def join(self, node):
        invitation = json.loads(must(self, self.nodes[0], "farmctl", "--json", "invite"))["data"]
        must(self, node, "farmctl", "join", invitation["address"], invitation["token"])

    def _start_missing(self, host, progress):
        super()._start_missing(host, progress)
        misfortunes.count_memory(self, host.name)

    def _remove(self):
        super()._remove()
        for host in self.plan.members:
            misfortunes.forget_memory(self, host.name)


@contextlib.contextmanager
def open_shop(package):
    """Yield a healthy shop, and remove it afterwards."""
    shop = Shop(LabPlan(lab_name(), 3, servers=True, clients=1, packages=PACKAGES))
    try:
        shop.up()
        _form(shop, package)
        shop.wait_healthy(180)
        yield shop
    finally:
        shop.down()


def _form(shop, package):
    for node, script in zip(shop.nodes, (database.LISTEN, "", _NO_DATABASE), strict=True):
        shop.prepare(node, script)
    install_on_all(shop, package)
    must(shop, "node1", "farmctl", "init", "--vip", str(VIP))
    for node in shop.nodes[1:]:
        shop.join(node)
    must(shop, "node1", "systemctl", "restart", "postgresql@15-main")
    database.sql(shop, _TABLES, "10.77.0.11")
    database.add_module(shop, "postgresql", "db", "")
    shutil.copytree(Path(__file__).with_name("shop_app"), shop.server("node1").path("/srv/shop"))
    must(shop, "node1", "farmctl", "deploy", "/srv/shop", "--yes")
