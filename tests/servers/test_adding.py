# SPDX-License-Identifier: Apache-2.0
"""`farmctl module add postgresql` for a database of 1 GiB that clients write to; and again after a removal.

`pytest -s` shows the times.
"""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from farmd.lab.lab import Lab
from farmd.lab.plan import VIP
from farmd.model.cluster.nodes import Power
from tests.promises import never
from tests.servers import database
from tests.servers.conftest import MakeServers
from tests.servers.database import committing_clients, in_order, must, sql

pytestmark = pytest.mark.lab

OWN = "10.77.0.11"
"""The address of node 1: before the module is added, clients know no other."""
GIB = """\
CREATE TABLE t (client int, n int, PRIMARY KEY (client, n));
CREATE TABLE bulk AS SELECT n, repeat(md5(n::text), 30) AS text FROM generate_series(1, 1 << 20) n"""


def fill(lab: Lab) -> None:
    """PostgreSQL runs on node 1 as Debian has set it up, and has 1 GiB of rows."""
    must(lab, "node1", "sh", "-c", f"{database.LISTEN}systemctl restart postgresql@15-main")
    sql(lab, GIB, OWN)
    assert int(sql(lab, "SELECT pg_database_size('postgres')", OWN)) >= 1 << 30


def add_under_load(lab: Lab, folder: Path) -> None:
    """Prints how long it takes until both replicas are equal, the longest time without a commit, and what was sent."""
    size = must(lab, "node1", "du", "-sm", "/var/lib/postgresql/15/main").split()[0]
    with committing_clients(lab, folder, OWN, kept_at=OWN) as commits:
        began_ns = time.monotonic_ns()
        database.add_module(lab, "postgresql", "db", "", seconds=600)  # On a busy machine 2 GiB take minutes.
        protected_s = (time.monotonic_ns() - began_ns) / 1e9
        database.goes_on(lab, commits)
        first_s, last_s = ((at_ns - began_ns) / 1e9 for at_ns in commits.pause_ns(began_ns))
    print(
        f"{size} MiB: protected after {protected_s:.1f} s; no commit for {last_s - first_s:.1f} s from {first_s:.1f} s"
    )
    print(lab.api("node1").mirror("db").data["last_resync"])


def test_the_other_server_gets_all_rows_while_clients_write(make_servers: MakeServers, tmp_path: Path) -> None:
    lab = database.cloned_farm(make_servers)
    fill(lab)
    add_under_load(lab, tmp_path)
    count = "SELECT (SELECT count(*) FROM bulk), (SELECT count(*) FROM t)"
    rows = sql(lab, count)

    must(lab, "node1", "farmctl", "switchover", "db")
    in_order(lab, "node2")
    assert sql(lab, count) == rows


def test_a_stale_replica_does_not_replace_the_good_one_after_a_removal(make_servers: MakeServers) -> None:
    lab = database.cloned_farm(make_servers)
    must(lab, "node1", "sh", "-c", f"{database.LISTEN}systemctl restart postgresql@15-main")
    database.add_module(lab, "postgresql", "db", "")
    must(lab, "node1", "mv", "/etc/farmd/modules/db", "/var/tmp")
    assert "would end the mirror" in lab.server("node1").run(["farmctl", "node", "reload"]).stderr
    must(lab, "node1", "mv", "/var/tmp/db", "/etc/farmd/modules")
    lab.power("node2", Power.OFF)
    database.wait_state(lab, "node1", "ALONE (Ready)")
    sql(lab, "CREATE TABLE late AS SELECT 7")
    removed = must(lab, "node1", "farmctl", "module", "remove", "db", "--yes")
    assert "on node1, as the replica on node2 lacks" in removed
    lab.power("node2", Power.ON)
    database.wait_mirror_removed(lab, "node2")

    add = f"farmctl module add postgresql --vip {VIP} --name db --with".split()
    for node in ("node2", "node1"):
        must(lab, node, "systemctl", "start", "postgresql@15-main")
        done = lab.server(node).run([*add, database.other(node), "--yes"])
        never(done.returncode == 0, "a replica was replaced unasked")
        assert "may be newer" in done.stderr

    done = lab.server("node1").run([*add, "node2", "--yes", "--accept", "data-set-aside"])
    assert done.returncode == 0, done.stderr
    in_order(lab, "node1")
    # Now an earlier version of the module is kept, so a missing folder looks like a removal.
    must(lab, "node1", "sh", "-c", "mv /etc/farmd/modules/db /var/tmp; systemctl restart farmd")
    in_order(lab, "node1")
    assert lab.server("node1").path("/etc/farmd/modules/db/module.toml").exists()
    assert "db moves to node2" in lab.server("node1").run(["farmctl", "module", "stop", "db"]).stderr
    database.wait_state(lab, "node2", database.SERVES)
    assert sql(lab, "TABLE late") == "7\n"
