# SPDX-License-Identifier: Apache-2.0
"""PostgreSQL serves on with settings that would fail its next start. farmd finds them before it moves the module."""

from __future__ import annotations

from pathlib import Path

import pytest

from farmd.lab.lab import Lab
from tests.servers.conftest import MakeServers
from tests.servers.database import LISTEN, PACKAGES, add_module, form_farm, must, other, primary, wait_listed
from tests.support.servers.deciding import wait_said

pytestmark = pytest.mark.lab

_UNIT = "postgresql@15-main"
_ERRORS = (
    ("pg_hba.conf", "host all all 10.0.0.0/8 trsut", "trsut"),
    ("postgresql.conf", "shared_buffers = plenty", "plenty"),
    ("postgresql.conf", "work_mem = = 1", "syntax error"),
)


def append(lab: Lab, file: str, line: str) -> None:
    must(lab, "node1", "sh", "-c", f"echo '{line}' >>/etc/postgresql/15/main/{file}")


@pytest.fixture(scope="module")
def lab(module_servers: MakeServers, package: Path) -> Lab:
    lab = module_servers(2, packages=PACKAGES)
    form_farm(lab, package)
    append(lab, "postgresql.conf", "port = 5544\nssl = off")
    must(lab, "node1", "sh", "-c", f"{LISTEN}systemctl restart {_UNIT}")
    add_module(lab, "postgresql", "db", "")
    return lab


def test_only_settings_that_would_fail_a_start_refuse_a_swap(lab: Lab) -> None:
    server = lab.server("node1")
    for file, line, named in _ERRORS:
        append(lab, file, line)
        server.run(["systemctl", "reload", _UNIT])
        for order, word in (("switchover db", named), ("status", named), ("module drill db --standby", "FATAL")):
            done = server.run(["farmctl", *order.split()])
            said = " ".join((done.stdout + done.stderr).split())
            assert (done.returncode != 0, word in said, file in said) == (order != "status", True, True), said
        must(lab, "node1", "sed", "-i", "$d", f"/etc/postgresql/15/main/{file}")

    # PostgreSQL's views show an error for each of these, but it starts.
    append(lab, "pg_hba.conf", "hostssl all all 10.0.0.0/8 trust")
    append(lab, "postgresql.conf", "shared_buffers = 64MB")
    must(lab, "node1", "systemctl", "reload", _UNIT)
    assert "databases" in must(lab, "node1", "farmctl", "module", "drill", "db", "--standby")
    must(lab, "node1", "farmctl", "switchover", "db")
    wait_listed(lab, "node2", "db", "PRIM  ")
    wait_listed(lab, "node1", "db", "SECOND  Ready")


def test_status_names_a_typo_in_module_toml_and_a_stopped_module(lab: Lab) -> None:
    here = primary(lab)
    edit = "sed -i s/={}/={}/ /etc/farmd/modules/db/module.toml && farmctl apply"

    must(lab, here, "sh", "-c", edit.format("1min", "1mni"))
    wait_said(lab, here, "did not work on a clone", "1mni")
    must(lab, here, "sh", "-c", edit.format("1mni", "2min"))

    for node in (other(here), here):
        must(lab, node, "farmctl", "module", "stop", "db")
    for node in (other(here), here):
        wait_said(lab, node, "NOT HEALTHY: service db is stopped on all its nodes", "farmctl module start db`")
        assert "module start db" in lab.server(node).run(["farmctl", "node", "promote", "db"]).stderr
    for node in (here, other(here)):
        must(lab, node, "farmctl", "module", "start", "db")
    must(lab, here, "farmctl", "status", "--wait")
