# SPDX-License-Identifier: Apache-2.0
"""PostgreSQL serves on with settings that would fail its next start. farmd finds them before it moves the module."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.servers.conftest import MakeServers
from tests.servers.database import LISTEN, PACKAGES, add_module, form_farm, must, wait_listed

pytestmark = pytest.mark.lab

_UNIT = "postgresql@15-main"
_MISTAKES = (
    ("pg_hba.conf", "host all all 10.0.0.0/8 trsut", "trsut"),
    ("postgresql.conf", "shared_buffers = plenty", "plenty"),
    ("postgresql.conf", "work_mem = = 1", "syntax error"),
)


def test_only_settings_that_would_fail_a_start_refuse_a_swap(make_servers: MakeServers, package: Path) -> None:
    lab = make_servers(2, packages=PACKAGES)
    form_farm(lab, package)
    server = lab.server("node1")

    def append(file: str, line: str) -> None:
        must(lab, "node1", "sh", "-c", f"echo '{line}' >>/etc/postgresql/15/main/{file}")

    append("postgresql.conf", "port = 5544\nssl = off")
    must(lab, "node1", "sh", "-c", f"{LISTEN}systemctl restart {_UNIT}")
    add_module(lab, "postgresql", "db", "")
    for file, line, named in _MISTAKES:
        append(file, line)
        server.run(["systemctl", "reload", _UNIT])
        for order, word in (("module swap db", named), ("status", named), ("drill db --standby", "FATAL")):
            done = server.run(["farmctl", *order.split()])
            said = " ".join((done.stdout + done.stderr).split())
            assert (done.returncode != 0, word in said, file in said) == (order != "status", True, True), said
        must(lab, "node1", "sed", "-i", "$d", f"/etc/postgresql/15/main/{file}")

    # PostgreSQL's views show an error for each of these, but it starts.
    append("pg_hba.conf", "hostssl all all 10.0.0.0/8 trust")
    append("postgresql.conf", "shared_buffers = 64MB")
    must(lab, "node1", "systemctl", "reload", _UNIT)
    assert "databases" in must(lab, "node1", "farmctl", "drill", "db", "--standby")
    must(lab, "node1", "farmctl", "module", "swap", "db")
    wait_listed(lab, "node2", "db", "PRIM  ")
