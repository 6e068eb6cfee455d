# SPDX-License-Identifier: Apache-2.0
"""Debian's packages of PostgreSQL, MariaDB and Redis are updated while their modules serve.

The tests are the steps of one story, in their order.
"""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from farmd.lab.lab import Lab
from farmd.lab.plan import VIP
from tests.servers import database
from tests.servers.conftest import MakeServers
from tests.servers.counting import asking
from tests.servers.database import PAIR, add_module, committing_clients, must, other, wait_state
from tests.servers.redis_and_nfs import ASK_REDIS, REDIS, on_each, open_redis, servers_with
from tests.support.servers.distribution_upgrade import APT

pytestmark = pytest.mark.lab

MODULES = ("db", "mariadb", "redis")
DEBS = "/var/tmp/debs"
DOWNLOAD = f"""\
mkdir {DEBS}; cd {DEBS}
apt-get -q update --error-on=any
apt-get -q download postgresql-15 mariadb-server redis-server
apt-get -qy --no-install-recommends --download-only install unattended-upgrades
"""
# The only repository has the installed PostgreSQL under a higher version.
PUBLISH = f"""\
mkdir /var/tmp/repository; cd /var/tmp/repository
dpkg-deb -R {DEBS}/postgresql-15_*.deb ../tree
sed -i 's/^Version: .*/&+1/' ../tree/DEBIAN/control
dpkg-deb -Znone -b ../tree postgresql-15_new_all.deb
{{ cat ../tree/DEBIAN/control; echo "Filename: ./$(ls *.deb)"; echo "Size: $(stat -c %s *.deb)"
   echo "SHA256: $(sha256sum *.deb | cut -c -64)"; }} >Packages
rm /etc/apt/sources.list.d/*
echo 'deb [trusted=yes] copy:/var/tmp/repository ./' >/etc/apt/sources.list
echo 'Unattended-Upgrade::Origins-Pattern {{ "origin=*"; }};' >/etc/apt/apt.conf.d/90lab
apt-get -q update
"""


@pytest.fixture(scope="module")
def lab(module_servers: MakeServers, package: Path) -> Lab:
    lab = servers_with(module_servers, package, "postgresql", "mariadb", "redis-server")
    on_each(PAIR, lambda node: lab.server(node).run(["sh", "-ec", DOWNLOAD], outer_network=True).check_returncode())
    database.protect(lab, package)
    must(lab, "node1", "mariadb", "-e", "CREATE DATABASE kept")
    open_redis(lab)
    add_module(lab, "mariadb", "mariadb", "")
    add_module(lab, "redis", "redis", "")
    return lab


def install(lab: Lab, node: str, *command: str) -> None:
    done = lab.server(node).run(["sh", "-c", f"{' '.join(command)} 2>&1"])
    print(done.stdout)
    assert done.returncode == 0
    assert must(lab, node, "dpkg", "--audit") == ""


def in_order(lab: Lab, primary: str, *modules: str) -> None:
    for name in modules:
        wait_state(lab, primary, "PRIM (Ready)", name=name)
        wait_state(lab, other(primary), "SECOND (Ready)", name=name)
        assert [lab.api(node).module(name).data["restarts"] for node in PAIR] == [0, 0]


def starts(commits: database.Commits) -> int:
    """How many runs of PostgreSQL have answered."""
    return len({commit.server for commit in commits.seen()})


def test_an_update_on_the_standby_disturbs_nobody_and_changes_no_replica(lab: Lab, tmp_path: Path) -> None:
    with committing_clients(lab, tmp_path) as commits:
        install(lab, "node2", f"DEBIAN_FRONTEND=noninteractive dpkg -i {DEBS}/mariadb-server_*.deb")
        install(lab, "node2", *APT, f"install --reinstall {DEBS}/postgresql-15_*.deb {DEBS}/redis-server_*.deb")
        in_order(lab, "node1", *MODULES)

    assert starts(commits) == 1
    for path in ("/var/lib/mysql", "/etc/redis", "/var/lib/postgresql/15/main"):
        assert lab.server("node2").run(["touch", f"{path}/file"]).stderr.endswith("Read-only file system\n")
    for name in ("mariadb", "redis"):
        must(lab, "node1", "farmctl", "mirror", "verify", name)


def test_an_unattended_update_on_the_primary_moves_only_that_database_and_only_once(lab: Lab, tmp_path: Path) -> None:
    with committing_clients(lab, tmp_path) as commits:
        began_ns = time.monotonic_ns()
        install(lab, "node1", *APT, "install unattended-upgrades")
        must(lab, "node1", "sh", "-ec", PUBLISH)
        install(lab, "node1", "systemd-run --wait --pipe unattended-upgrade --verbose")
        in_order(lab, "node2", "db")

    assert must(lab, "node1", "dpkg-query", "-Wf${Version}", "postgresql-15").endswith("+1")
    assert starts(commits) == 2
    since_ns, until_ns = commits.pause_ns(began_ns)
    print(f"{(until_ns - since_ns) / 1e9:.1f} s without a commit")
    in_order(lab, "node1", "mariadb", "redis")


def test_apt_on_the_primary_moves_each_database_that_it_updates(lab: Lab) -> None:
    assert lab.exec("client1", f"{REDIS} set kept yes".split()).stdout == "OK\n"

    install(lab, "node1", *APT, f"install --reinstall {DEBS}/mariadb-server_*.deb {DEBS}/redis-server_*.deb")

    in_order(lab, "node2", *MODULES)
    assert must(lab, "node2", "mariadb", "-Ne", "SHOW DATABASES LIKE 'kept'") == "kept\n"
    assert lab.exec("client1", f"{REDIS} get kept".split()).stdout == "yes\n"


def test_without_a_standby_the_database_restarts_once_with_the_new_files(lab: Lab, tmp_path: Path) -> None:
    for name in ("db", "mariadb"):
        must(lab, "node1", "farmctl", "module", "stop", name)
    with committing_clients(lab, tmp_path) as commits:
        install(lab, "node2", *APT, f"install --reinstall {DEBS}/postgresql-15_*.deb {DEBS}/mariadb-server_*.deb")
        database.goes_on(lab, commits)
        for name in ("db", "mariadb"):
            must(lab, "node1", "farmctl", "module", "start", name)
        in_order(lab, "node2", *MODULES)

    assert starts(commits) == 2
    for unit in ("postgresql@15-main", "mariadb"):
        assert "deleted" not in must(
            lab, "node2", "sh", "-c", f"readlink /proc/$(systemctl show -P MainPID {unit})/exe"
        )
    assert must(lab, "node2", "psql", "-h", str(VIP), "-U", "postgres", "-Atc", "SELECT 1") == "1\n"


def test_the_updated_nodes_fail_over_and_redis_loses_no_key(lab: Lab, tmp_path: Path) -> None:
    with committing_clients(lab, tmp_path), asking(lab, tmp_path, {"redis": ASK_REDIS}):
        database.lose_power(lab, "node2")
        for name in MODULES:
            wait_state(lab, "node1", "ALONE (Ready)", name=name)
