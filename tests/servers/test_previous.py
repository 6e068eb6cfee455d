# SPDX-License-Identifier: Apache-2.0
"""A cluster of the previous release is upgraded while PostgreSQL serves, fails over, and goes back.

The tests with the fixture `lab` are the steps of one story, in their order.
"""

from __future__ import annotations

import json
import time
from pathlib import Path

import pytest

from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from farmd.lab.plan import GATEWAY, VIP
from tests.released import recordings
from tests.servers import database
from tests.servers.bytecode import install_on_all
from tests.servers.conftest import MakeServers, newer
from tests.servers.database import NODES, PAIR, committing_clients, goes_on, in_order, must, other
from tests.support.servers.cluster import ctl, nobody_notices

pytestmark = pytest.mark.lab


@pytest.fixture(scope="module")
def previous() -> Path:
    return recordings.package()


@pytest.fixture(scope="module")
def recorded(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return recordings.unpack(recordings.FORMAT_2, tmp_path_factory.mktemp("recorded"))


@pytest.fixture(scope="module")
def lab(module_servers: MakeServers, previous: Path) -> Lab:
    """Three servers of the previous release, with a rule for nginx and the module `db`."""
    lab = module_servers(len(NODES), clients=1, packages=database.PACKAGES)
    database.protect(lab, previous)
    return lab


def agents(lab: Lab) -> list[str]:
    """The process numbers of both agents of the mirror."""
    return [must(lab, node, "systemctl", "show", "--value", "--property=MainPID", "farm-mirror@db") for node in PAIR]


def wait_healthy(lab: Lab) -> None:
    for node in NODES:
        Farm(lab).wait(
            f"{node} is healthy",
            lambda node=node: lab.server(node).run(["farmctl", "status", "--check"]).returncode == 0,
            seconds=120,
        )


def swap_there_and_back(lab: Lab, commits: database.Commits) -> None:
    """node1's agent starts children of the installed code, and is itself replaced once it is an up-to-date standby."""
    outdated = agents(lab)[0]
    for node in PAIR:
        ctl(lab, node, "switchover", "db")
        Farm(lab).wait("node1 has another agent", lambda: agents(lab)[0] not in (outdated, "0\n"), seconds=90)
        wait_healthy(lab)
        in_order(lab, other(node))
        goes_on(lab, commits)


def test_a_backup_of_the_previous_release_restores(make_servers: MakeServers, package: Path, recorded: Path) -> None:
    lab = make_servers(len(NODES), clients=1, packages=database.PACKAGES)
    install_on_all(lab, package)
    for node in NODES:
        lab.server(node).run(["ip", "route", "add", "default", "via", str(GATEWAY)])
        lab.server(node).path("/var/tmp/backup").write_bytes((recorded / "backup.json").read_bytes())
        ctl(lab, node, "cluster", "restore", "/var/tmp/backup")

    Farm(lab).wait_serving(NODES, seconds=180)
    assert lab.api("node3").status().data["pairs"] == {"db": PAIR}
    assert {user["name"] for user in lab.api("node3").users().data["users"]} >= {"admin", "probe"}


def test_either_version_changes_the_configuration_of_both_and_orders_the_other(lab: Lab, package: Path) -> None:
    with nobody_notices(lab):
        lab.server("node3").install(package)
        wait_healthy(lab)
        for node, there, vip in (("node1", "node3", "10.77.0.101"), ("node3", "node2", "10.77.0.102")):
            file = lab.server(node).path("/etc/farmd/farm.toml")
            file.write_text(f'{file.read_text()}\n[[vip]]\naddress = "{vip}"\n')
            ctl(lab, node, "apply")
            for each in NODES:
                assert vip in lab.server(each).run(["ip", "address", "show", "lo"]).stdout
            ctl(lab, node, "drain", "--no-wait", there)
            ctl(lab, node, "undrain", there)
            assert json.loads(ctl(lab, node, "--node", there, "--json", "status"))["node"] == there
        wait_healthy(lab)


def test_the_previous_release_upgrades_the_cluster_with_one_switchover(lab: Lab, package: Path, tmp_path: Path) -> None:
    """The standby's new agent is resynced by the old one, and then takes over from it."""
    lab.server("node1").path("/var/tmp/new.deb").write_bytes(package.read_bytes())
    before = agents(lab)

    with committing_clients(lab, tmp_path) as commits, nobody_notices(lab):
        ctl(lab, "node1", "upgrade", "/var/tmp/new.deb")
        Farm(lab).wait("both agents are new", lambda: not {*before, "0\n"} & {*agents(lab)}, seconds=90)
        in_order(lab, "node2")
        wait_healthy(lab)

    assert len({commit.server for commit in commits.seen()}) == 2
    for node in NODES:
        installed = must(lab, node, "dpkg-query", "--showformat=${Version}", "--show", "farmd")
        assert installed == package.name.split("_")[1]
    told = [one for one in lab.api("node1").stories().data["stories"] if one["about"] == "db"]
    assert (told[-1]["ordered"], told[-1]["cause"]) == (True, "the upgrade ordered it")


def test_the_new_agents_take_over_from_each_other(lab: Lab, tmp_path: Path) -> None:
    with committing_clients(lab, tmp_path) as commits:
        database.lose_power(lab, "node2")
        database.wait_state(lab, "node1", "ALONE (Ready)")
        goes_on(lab, commits)
        database.get_power(lab, "node2")
        in_order(lab, "node1")
        ctl(lab, "node1", "mirror", "verify", "db")


def test_the_answers_have_only_gained_keys(lab: Lab, recorded: Path) -> None:
    """node1 runs nothing of the previous release any more."""
    wait_healthy(lab)

    assert recordings.lost_in_answers(recordings.answers(recorded, "database")["node1"], lab.api("node1")) == []


def test_a_primary_that_goes_back_serves_on_and_can_hand_over(lab: Lab, previous: Path, tmp_path: Path) -> None:
    lab.server("node1").path("/var/tmp/old.deb").write_bytes(previous.read_bytes())
    with committing_clients(lab, tmp_path) as commits:
        must(lab, "node1", "dpkg", "--install", "/var/tmp/old.deb")
        wait_healthy(lab)
        time.sleep(3)  # What this version has left in the kernel has no lease any more.
        assert must(lab, "node1", "psql", "-h", str(VIP), "-U", "postgres", "-Atc", "SELECT 1") == "1\n"
        assert len({commit.server for commit in commits.seen()}) == 1
        swap_there_and_back(lab, commits)


def test_this_version_ends_its_upgrade_when_the_agents_are_new(lab: Lab, package: Path, tmp_path: Path) -> None:
    """node1 has gone back, and the others run `package`. So only a later build is new for all."""
    lab.server("node2").path("/var/tmp/new.deb").write_bytes(newer(package, tmp_path).read_bytes())
    in_order(lab, "node1")
    before = agents(lab)

    with committing_clients(lab, tmp_path):
        ctl(lab, "node2", "upgrade", "/var/tmp/new.deb")
        assert agents(lab)[0] not in (before[0], "0\n")
        assert database.state(lab, "node2") in database.SERVES
