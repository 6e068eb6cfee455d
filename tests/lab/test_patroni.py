# SPDX-License-Identifier: Apache-2.0
"""The template `patroni` with Debian's Patroni, etcd and PostgreSQL: the VIP is where the leader is."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

from farmd.lab import netns
from farmd.lab.farm import Farm
from tests.lab.conftest import MakeFarm
from tests.lab.floating import FLOATING, described_on_failure, farmctl_on, shell

pytestmark = [pytest.mark.root, pytest.mark.lab, pytest.mark.long]

PAIR = ["node1", "node2"]


def address(farm: Farm, host: str) -> str:
    return str(farm.lab.plan.host(host).addresses[0].ip)


def start_patroni(farm: Farm, node: str) -> None:
    host, own = farm.lab.plan.host(node), address(farm, node)
    folder = farm.lab.plan.directory / f"patroni-{node}"
    folder.mkdir()
    shutil.chown(folder, "postgres", "postgres")
    settings = {
        "scope": "lab",
        "name": node,
        "restapi": {"listen": f"{own}:8008", "connect_address": f"{own}:8008"},
        "etcd3": {"host": f"{address(farm, 'client2')}:2379"},
        "bootstrap": {"dcs": {"ttl": 20, "loop_wait": 1, "retry_timeout": 9}, "initdb": ["no-sync"]},
        "postgresql": {
            "listen": "0.0.0.0:5432",
            "connect_address": f"{own}:5432",
            "data_dir": str(folder / "data"),
            "bin_dir": str(max(Path("/usr/lib/postgresql").glob("*/bin"))),
            "pgpass": str(folder / "pgpass"),
            "authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "postgres"}},
            "parameters": {"unix_socket_directories": str(folder), "cluster_name": node, "fsync": "off"},
            "pg_hba": ["local all all trust", "host all all all trust", "host replication all all trust"],
            "basebackup": {"checkpoint": "fast"},
        },
        "watchdog": {"mode": "off"},
    }
    (folder / "patroni.yml").write_text(json.dumps(settings))
    become = ["setpriv", "--reuid=postgres", "--regid=postgres", "--init-groups", "env", "-C", str(folder)]
    netns.start_detached(host.namespace, [*become, "patroni", "patroni.yml"], log=folder / "log")


def writes_on(farm: Farm) -> str:
    """The node that takes a client's write at the VIP; "" if none does."""
    query = "create table if not exists t (); insert into t default values; show unix_socket_directories"
    done = farm.lab.exec("client1", ["psql", f"host={FLOATING} user=postgres connect_timeout=2", "-qAtc", query])
    return done.stdout.strip().rpartition("-")[2] if done.returncode == 0 else ""


def says(farm: Farm, node: str, path: str) -> bool:
    return farm.lab.exec("client1", ["curl", "-fsm", "2", f"http://{address(farm, node)}:8008/{path}"]).returncode == 0


def test_the_vip_follows_the_leader(make_farm: MakeFarm) -> None:
    farm = make_farm(nodes=2, witness=True, console=True)
    plan, url = farm.lab.plan, f"http://{address(farm, 'client2')}:2379"
    etcd = [
        "etcd",
        f"--data-dir={plan.directory}/etcd",
        f"--listen-client-urls={url}",
        f"--advertise-client-urls={url}",
    ]
    netns.start_detached(plan.host("client2").namespace, etcd, log=plan.directory / "etcd.log")
    try:
        with described_on_failure(farm):
            for node, role in (("node2", "primary"), ("node1", "replica")):
                start_patroni(farm, node)
                farm.wait(f"{node} is {role}", lambda: says(farm, node, role), seconds=90)  # noqa: B023
            added = farmctl_on(farm, "node1", "module", "add", "patroni", "--vip", FLOATING, "--yes")
            assert added.returncode == 0, added.stderr
            farm.wait("the leader takes writes", lambda: writes_on(farm) == "node2")
            farm.wait("a replica is no problem", lambda: not any(farm.status(node)["problems"] for node in PAIR))
            assert farm.lab.api("node1").module("patroni").data["state"] == "SECOND"

            order = json.dumps({"leader": "node2", "candidate": "node1"})
            shell(farm, "client1", f"curl -fsS -d '{order}' http://{address(farm, 'node2')}:8008/switchover")
            farm.wait("the new leader takes writes", lambda: writes_on(farm) == "node1")
            farm.wait("the old one follows it", lambda: says(farm, "node2", "replica"), seconds=60)

            farm.lab.link_down("node1")
            farm.wait("the last one takes writes", lambda: writes_on(farm) == "node2", seconds=90)
    finally:
        for log in plan.directory.glob("patroni-*/log"):
            print(*log.read_text().splitlines()[-15:], sep="\n")
