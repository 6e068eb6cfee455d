# SPDX-License-Identifier: Apache-2.0
"""A plain mirror under Debian's PostgreSQL, which starts by itself at boot: it finds the guard mount, not the
replica."""

from __future__ import annotations

from pathlib import Path

import pytest

from farmd.lab.lab import Lab
from farmd.model.cluster.nodes import Power
from tests.servers.bytecode import install, install_on_all
from tests.servers.conftest import MakeServers
from tests.servers.database import PACKAGES, PAIR, must
from tests.support.servers.guard_mount import (
    begin_mirror,
    wait_for,
)

pytestmark = pytest.mark.lab

DATA = "/var/lib/postgresql/15/main"
UNIT = "postgresql@15-main"
FOUND = "/run/found-by-postgresql"
# A mirror's agent guards the directory, too. So farmd starts after PostgreSQL here: only farm-cover.service can help.
WATCH = f"""
mkdir -p /etc/systemd/system/{UNIT}.service.d; cd /etc/systemd/system/{UNIT}.service.d
printf '[Unit]\\nBefore=farmd.service\\n' >watch.conf
printf '[Service]\\nExecStartPre=sh -c "findmnt -no SOURCE -T {DATA} >{FOUND}"\\n' >>watch.conf
sync
"""
LISTING = """
cd /var/lib/farmd/mirrors/db/copy
find . -printf '%p %s %T@ %C@\\n' | sort; find . -type f -exec sha256sum {} + | sort
"""


def psql(lab: Lab, node: str, text: str) -> str:
    return must(lab, node, "runuser", "-u", "postgres", "--", "psql", "-Atc", text)


def test_a_database_that_starts_at_boot_finds_the_guard_mount(make_servers: MakeServers, package: Path) -> None:
    lab = make_servers(len(PAIR), clients=1, packages=PACKAGES)
    install_on_all(lab, package)
    for node in PAIR:
        must(lab, node, "systemctl", "stop", UNIT)
    begin_mirror(lab, DATA)
    must(lab, "node1", "systemctl", "start", UNIT)
    psql(lab, "node1", "CREATE TABLE t AS SELECT generate_series(1, 3000) AS n")
    must(lab, "node1", "systemctl", "stop", UNIT)
    must(lab, "node1", "farmctl", "mirror", "demote", "db")  # So no resync can undo what happens to the replica.
    before = must(lab, "node2", "sh", "-ec", LISTING)
    assert "pg_control" in before
    assert must(lab, "node2", "systemctl", "is-enabled", "postgresql") == "enabled\n"
    must(lab, "node2", "sh", "-ec", WATCH)

    lab.power("node2", Power.REBOOT)

    wait_for(lab, "node2", "test", "-s", FOUND)
    assert must(lab, "node2", "cat", FOUND) == f"farmd-cover[{DATA}]\n"
    wait_for(lab, "node2", "systemctl", "is-failed", UNIT)
    wait_for(lab, "node2", "test", "-e", "/var/lib/farmd/mirrors/db/copy/PG_VERSION")
    assert must(lab, "node2", "sh", "-ec", LISTING) == before

    must(lab, "node2", "farmctl", "node", "promote", "db", "--accept", "second-primary")
    must(lab, "node2", "systemctl", "start", UNIT)
    assert psql(lab, "node2", "SELECT count(DISTINCT n) FROM t") == "3000\n"

    must(lab, "node2", "farmctl", "mirror", "cover")  # A running mirror is no failure.
    must(lab, "node2", "systemctl", "stop", "farmd")
    refused = lab.server("node2").run(["dpkg", "--remove", "farmd"])
    assert "this node is the primary of mirror db" in refused.stderr
    psql(lab, "node2", "INSERT INTO t VALUES (0)")
    must(lab, "node2", "systemctl", "start", "farmd")
    wait_for(lab, "node2", "farmctl", "status", "db", "--check")
    must(lab, "node2", "systemctl", "stop", UNIT)
    must(lab, "node2", "farmctl", "mirror", "stop", "db")
    for node in PAIR:
        must(lab, node, "dpkg", "--remove", "farmd")

    must(lab, "node2", "systemctl", "start", UNIT)
    psql(lab, "node2", "INSERT INTO t VALUES (-1)")
    must(lab, "node2", "systemctl", "stop", UNIT)
    for node in PAIR:
        install(lab, node, package)
    assert must(lab, "node2", "findmnt", "-no", "SOURCE", "-T", DATA) == f"farmd-cover[{DATA}]\n"
    must(lab, "node2", "farmctl", "mirror", "start", "db")
    for node in PAIR:
        wait_for(lab, node, "sh", "-c", "farmctl status db | grep 'in both replicas.*Find out where'")
    assert lab.server("node1").run(["farmctl", "node", "promote", "db"]).returncode == 8
    must(lab, "node2", "farmctl", "node", "promote", "db", "--accept", "stale")
    must(lab, "node2", "systemctl", "start", UNIT)
    assert psql(lab, "node2", "SELECT min(n) FROM t") == "-1\n"
