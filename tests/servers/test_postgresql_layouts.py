# SPDX-License-Identifier: Apache-2.0
"""PostgreSQL laid out as PGDG's packages for the RHEL family do it. The programs are Debian's; the unit is ours."""

from __future__ import annotations

from pathlib import Path

import pytest

from farmd.lab.plan import VIP
from farmd.modules.templates import catalogue
from tests.servers.applications import NODES, sh, wait_serving
from tests.servers.bytecode import install
from tests.servers.conftest import MakeServers
from tests.servers.database import wait_state
from tests.support.servers.cluster import ctl

pytestmark = pytest.mark.lab

DATA = "/var/lib/pgsql/15/data"
_AS_PGDG = f"""
systemctl disable --now postgresql; pg_dropcluster --stop 15 main || true; rm -rf /etc/postgresql
ln -s /usr/lib/postgresql/15 /usr/pgsql-15
install -d -o postgres -g postgres -m 700 /var/lib/pgsql /var/lib/pgsql/15 {DATA}
cat >/etc/systemd/system/postgresql-15.service <<'END'
[Service]
Type=notify
User=postgres
Environment=PGDATA={DATA}/
ExecStart=/usr/pgsql-15/bin/postgres -D ${{PGDATA}}
KillMode=mixed
KillSignal=SIGINT
END
systemctl daemon-reload
"""
_PSQL = "cd /; runuser -u postgres -- psql -p 5433 -XqAt"


def test_the_ready_module_finds_it_and_moves_it(make_servers: MakeServers, package: Path) -> None:
    lab = make_servers(2, packages=("postgresql",))
    for node in NODES:
        sh(lab, node, _AS_PGDG)
        install(lab, node, package)
    initdb = f"cd /; runuser -u postgres -- /usr/pgsql-15/bin/initdb -N {DATA}"
    sh(lab, "node1", f"{initdb}; echo 'port = 5433' >>{DATA}/postgresql.conf; systemctl start postgresql-15")
    sh(lab, "node1", f"{_PSQL} -c 'CREATE TABLE kept AS SELECT 42'")
    said = ctl(lab, "node1", "init", "--vip", str(VIP), "--port", "80")
    ctl(lab, "node2", "join", *said.partition("farmctl join")[2].split()[:2])

    said = ctl(lab, "node1", "module", "add", "postgresql", "--with", "node2", "--yes")
    assert f'directories = ["{DATA}"]' in said
    wait_serving(lab, "postgresql", "node1", seconds=120)
    assert sh(lab, "node1", f"{_PSQL} -c 'SHOW listen_addresses' -c 'SHOW checkpoint_timeout'") == "*\n1min\n"

    sh(lab, "node1", catalogue.checkpoint_script(["postgresql-15"]))
    validation_errors = f"cd /; set +e; {catalogue.validation_script(['postgresql-15'])}"
    assert sh(lab, "node1", validation_errors) == ""
    sh(lab, "node1", f"echo 'work_mem = much' >>{DATA}/postgresql.conf")
    assert "work_mem" in sh(lab, "node1", validation_errors)
    sh(lab, "node1", f"sed -i '$d' {DATA}/postgresql.conf")

    wait_state(lab, "node1", "PRIM (Ready)", name="postgresql")
    wait_state(lab, "node2", "SECOND (Ready)", name="postgresql")
    ctl(lab, "node1", "switchover", "postgresql")
    wait_serving(lab, "postgresql", "node2", seconds=120)
    assert sh(lab, "node2", f"{_PSQL} -c 'TABLE kept'") == "42\n"
