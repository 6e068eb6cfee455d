# SPDX-License-Identifier: Apache-2.0
"""PostgreSQL on two real servers under load: what was committed is there after whatever happens, and nobody types."""

from __future__ import annotations

import json
import socket
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from farmd.interfaces.cli.errors import ExitCode
from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from farmd.lab.netns import in_namespace
from farmd.lab.plan import VIP
from tests.promises import never
from tests.servers import database
from tests.servers.campaign import HARMS, Campaign
from tests.servers.conftest import MakeServers
from tests.servers.database import committing_clients, get_power, goes_on, in_order, lose_power, other, primary

pytestmark = pytest.mark.lab
mishap = pytest.mark.rotates(2, group="mishap")


@pytest.fixture(scope="module")
def lab(module_servers: MakeServers) -> Lab:
    lab = database.cloned_farm(module_servers)
    database.add_database(lab)
    return lab


@pytest.mark.parametrize("harm", HARMS)
@pytest.mark.rotates(8)
def test_the_database_goes_on_and_loses_nothing(lab: Lab, tmp_path: Path, harm: str) -> None:
    Campaign(lab, tmp_path).turns([harm])


@contextmanager
def a_quiet_client_is_reset(lab: Lab) -> Iterator[None]:
    """A client logs in before the block, and then sends nothing. After the block it must get a reset."""
    with in_namespace(lab.plan.host("client1").namespace, lambda: socket.create_connection((str(VIP), 5432))) as quiet:
        login = b"\0\3\0\0user\0postgres\0\0"
        quiet.sendall((4 + len(login)).to_bytes(4) + login)
        quiet.settimeout(90)
        assert quiet.recv(4096).startswith(b"R")
        yield
        with pytest.raises(ConnectionResetError):
            b"".join(iter(lambda: quiet.recv(4096), b""))


@mishap
def test_a_quiet_client_that_only_the_old_primary_knows_is_woken_after_a_split(lab: Lab) -> None:
    first = primary(lab)
    time.sleep(7)  # The standby has asked for the clients by then.
    lab.cut("client1", other(first))
    with a_quiet_client_is_reset(lab):
        try:
            lab.split([[first, "client1"], [other(first), "node3"]])
            database.wait_state(lab, other(first), "ALONE (Ready)")
        finally:
            lab.heal()
    in_order(lab, other(first))


@mishap
def test_a_quiet_client_is_woken_by_a_server_that_has_never_seen_it_and_cannot_reach_it_at_first(lab: Lab) -> None:
    first = primary(lab)
    with a_quiet_client_is_reset(lab):
        lose_power(lab, other(first))
        get_power(lab, other(first))
        in_order(lab, first)
        time.sleep(7)  # The standby asks for the clients within two rounds.
        lab.link_down("client1")
        try:
            lose_power(lab, first)
            database.wait_state(lab, other(first), "ALONE (Ready)")
            time.sleep(12)
        finally:
            lab.link_up("client1")
    get_power(lab, first)
    in_order(lab, other(first))


def test_programs_on_all_servers_reach_it_wherever_it_runs(lab: Lab) -> None:
    def reached() -> set[str]:
        """Which run of PostgreSQL answers at the VIP, by when it started; "" if none does."""
        ask = ["psql", "-h", str(VIP), "-U", "postgres", "-At", "-c", "SELECT pg_postmaster_start_time()"]
        return {lab.server(node).run(ask).stdout for node in database.NODES}

    def all_reach_one() -> bool:
        found = reached()
        return len(found) == 1 and "" not in found

    first = primary(lab)
    Farm(lab).wait("programs on all servers reach it", all_reach_one)
    database.must(lab, first, "farmctl", "switchover", "db")
    in_order(lab, other(first))
    Farm(lab).wait("programs on all servers reach it there", all_reach_one)


@mishap
def test_the_third_server_shows_the_database_and_a_standby_that_is_stopped(lab: Lab) -> None:
    def shows(*words: str) -> None:
        def is_shown() -> bool:
            said = " ".join(database.must(lab, "node3", "farmctl", "status", "db").split())
            return all(one in said for one in words)

        Farm(lab).wait(f"node3 shows {words}", is_shown, seconds=60)

    here = primary(lab)
    there = other(here)
    shows(f"db {here} mirror PRIMARY Ready", f"db {there} mirror STANDBY Ready")
    misdirected = lab.server("node3").run(["farmctl", "--node", "node3", "switchover", "db"])
    assert f"farmctl --node {here} switchover db" in misdirected.stderr
    database.must(lab, there, "farmctl", "module", "stop", "db")
    shows("NOT HEALTHY", f"db is stopped on {there}, so it would not take over")
    database.must(lab, there, "farmctl", "module", "start", "db")
    in_order(lab, here)


@mishap
def test_a_swap_to_a_server_where_it_cannot_start_fails_and_says_why(lab: Lab) -> None:
    here = primary(lab)
    there, unit, swap = other(here), "postgresql@15-main", ["farmctl", "switchover", "db", "--wait", "180"]
    in_order(lab, here)

    database.must(lab, there, "systemctl", "mask", unit)
    refused = lab.server(here).run(swap)
    database.must(lab, there, "systemctl", "unmask", unit)
    assert refused.returncode == ExitCode.REFUSED
    assert f"it could not start on {there}: {unit} is masked" in refused.stderr

    program = "/usr/lib/postgresql/15/bin/postgres"
    database.must(lab, there, "chmod", "-x", program)
    failed = lab.server(here).run(swap)
    database.must(lab, there, "chmod", "+x", program)
    assert failed.returncode == ExitCode.FAILED
    assert f"it did not start on {there}" in failed.stderr
    assert "The module runs here again" in failed.stderr
    database.must(lab, there, "farmctl", "module", "start", "db")
    in_order(lab, here)


def test_a_drill_tells_the_pause_that_clients_outside_have(lab: Lab, tmp_path: Path) -> None:
    in_order(lab, primary(lab))
    with committing_clients(lab, tmp_path) as commits:
        began_ns = time.monotonic_ns()
        said = database.must(lab, "node3", "farmctl", "--json", "module", "drill", "db", "--yes")
        goes_on(lab, commits)
        first_ns, last_ns = commits.pause_ns(began_ns)
    # On a busy machine a first commit takes much longer than the drill's question.
    assert 1 / 3 < max(json.loads(said)["data"]["pauses_ms"]) * 1e6 / (last_ns - first_ns) < 3


@mishap
def test_a_drill_brings_the_database_back_from_behind_a_firewall(lab: Lab, tmp_path: Path) -> None:
    here = primary(lab)
    in_order(lab, here)
    rule = f"iif != lo ip daddr {VIP} tcp sport < 65280 tcp dport 5432 drop"  # Probes come from higher ports.
    wall = f"table inet wall {{ chain in {{ type filter hook input priority 0; {rule}; }}; }}"
    with committing_clients(lab, tmp_path) as commits:
        database.must(lab, other(here), "nft", wall)
        try:
            failed = lab.server(here).run(["farmctl", "module", "drill", "db", "--yes"])
            assert failed.returncode == ExitCode.FAILED
            said = " ".join(failed.stderr.split())
            assert f"See the firewall of {other(here)}. The drill has moved it back to {here}" in said
            goes_on(lab, commits)
        finally:
            database.must(lab, other(here), "nft", "delete table inet wall")


@mishap
def test_a_replica_that_lacks_commits_waits_for_the_newest_one(lab: Lab, tmp_path: Path) -> None:
    serving = primary(lab)
    with committing_clients(lab, tmp_path) as commits:
        lose_power(lab, other(serving))
        database.wait_state(lab, serving, "ALONE (Ready)")
        goes_on(lab, commits)
        lose_power(lab, serving)

        get_power(lab, other(serving))
        database.wait_state(lab, other(serving), "WAIT")
        get_power(lab, serving)
        in_order(lab, serving)


@mishap
def test_a_lost_primary_does_not_start_its_database_after_a_removal(lab: Lab) -> None:
    """It comes last, as it ends the module."""
    lost = primary(lab)
    left = other(lost)
    in_order(lab, lost)
    database.sql(lab, "CREATE TABLE kept AS SELECT 7")
    for node in database.PAIR:
        database.must(lab, node, "sh", "-ec", "systemctl disable postgresql; sync -f /")
    lose_power(lab, lost)
    database.wait_state(lab, left, "ALONE (Ready)")
    database.must(lab, left, "farmctl", "module", "remove", "db", "--yes")

    get_power(lab, lost)
    database.wait_mirror_removed(lab, lost)
    starts = "until systemctl is-active postgresql@15-main; do sleep 0.2; done"
    never(lab.server(lost).run(["timeout", "15", "sh", "-c", starts]).returncode == 0, "two databases take writes")
    assert database.must(lab, left, "runuser", "-u", "postgres", "--", "psql", "-Atc", "TABLE kept") == "7\n"
