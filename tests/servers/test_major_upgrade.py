# SPDX-License-Identifier: Apache-2.0
"""Debian 13 with the PostgreSQL 15 of Debian 12, as after an upgrade of the system, follows the manual to version 17.

Valkey, which Debian 12 lacks, fails over beside it.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from farmd.lab.plan import VIP
from farmd.lab.serverdisk import sources_for
from tests.servers import database
from tests.servers.bytecode import install
from tests.servers.conftest import MakeServers
from tests.servers.counting import asking
from tests.servers.database import NODES, PAIR, add_module, committing_clients, must, sql
from tests.servers.documents import recipe
from tests.servers.redis_and_nfs import ASK_REDIS, on_each, open_redis
from tests.support.servers.distribution_upgrade import APT, SOURCES

pytestmark = pytest.mark.lab


def install_15(lab: Lab, node: str) -> None:
    """It gets port 5432, and version 17 a cluster on the next one."""
    server = lab.server(node)
    must(lab, node, "pg_dropcluster", "--stop", "17", "main")
    sources = "\n\n".join(sources_for(12, file.read_text()) for file in server.path(SOURCES).iterdir())
    server.path(f"{SOURCES}/old.sources").write_text(sources)
    for command in (["update", "--error-on=any"], ["install", "--download-only", "postgresql-15"]):
        done = server.run([*APT, *command], outer_network=True)
        assert done.returncode == 0, done.stderr
    must(lab, node, *APT, "install", "postgresql-15")
    must(lab, node, "sh", "-ec", "test -d /etc/postgresql/15/main || pg_createcluster --start 15 main")
    must(lab, node, "pg_createcluster", "17", "main")


def follow(lab: Lab, node: str, words: str) -> None:
    commands = recipe("how-to/change-database.md", words).replace("192.0.2.100", str(VIP))
    commands = commands.replace("--with node2", "--with node2 --yes").replace("module remove", "module remove --yes")
    print(must(lab, node, "sh", "-ec", commands))


def test_the_new_version_has_all_rows_and_fails_over(make_servers: MakeServers, package: Path, tmp_path: Path) -> None:
    lab = make_servers(len(NODES), clients=1, packages=("postgresql", "valkey-server"), debian=(13,))
    must(lab, "node3", "systemctl", "disable", "--now", "postgresql", "valkey-server")
    on_each(PAIR, lambda node: install_15(lab, node))
    on_each(NODES, lambda node: install(lab, node, package))
    database.form_farm(lab, package)
    must(lab, "node1", "sh", "-ec", f"{database.LISTEN} systemctl restart postgresql@15-main")
    must(lab, "node1", "pg_conftool", "15", "main", "set", "listen_addresses", "*")  # conf.d is not carried over.
    add_module(lab, "postgresql", "postgresql", "--service postgresql@15-main")
    sql(lab, "CREATE TABLE t (client int, n int); CREATE TABLE old AS SELECT generate_series(1, 100)")
    open_redis(lab, "valkey")
    add_module(lab, "redis", "valkey", "")
    must(lab, "node1", "farmctl", "module", "drill", "valkey", "--standby")

    for node in PAIR:
        follow(lab, node, "pg_dropcluster --stop 17")
    follow(lab, "node1", "pg_upgradecluster")
    follow(lab, "node1", "module add")
    for node in PAIR:
        follow(lab, node, "pg_dropcluster 15")

    assert sql(lab, "SHOW server_version").startswith("17.")
    with committing_clients(lab, tmp_path), asking(lab, tmp_path, {"valkey": ASK_REDIS}):
        database.lose_power(lab, "node1")
        for name in ("postgresql", "valkey"):
            database.wait_state(lab, "node2", "ALONE (Ready)", name=name)
    Farm(lab).wait("the old rows are there", lambda: sql(lab, "SELECT count(*) FROM old") == "100\n")
