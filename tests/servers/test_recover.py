# SPDX-License-Identifier: Apache-2.0
"""The outages that wait for a person are caused under PostgreSQL, and `farmctl recover` ends them."""

import json
import re
import subprocess

import pytest

from farmd.interfaces.cli.errors import ExitCode
from farmd.lab.farm import Farm
from farmd.lab.plan import VIP
from farmd.lab.servers import wait_free
from farmd.model.cluster.nodes import Power
from tests.servers import database
from tests.servers.database import NODES, get_power, in_order, lose_power, must, sql, wait_state

pytestmark = [pytest.mark.lab, pytest.mark.rotates(2, group="outages")]

DATA = "/var/lib/postgresql/15/main"
FARMD_FILES = ("/etc/farmd/*", "/var/lib/farmd/*")
RESTORE = f"find {DATA} -mindepth 1 -delete; tar -xf /srv/base.tar -C {DATA}"
ALL_BUT_NODE2 = "off:node1\noff:node3\nloss:db\n"


def with_rows(lab, package):
    """Three nodes, and PostgreSQL with 1,000 rows on node1 and node2. node2 has backups of data and cluster."""
    database.form_farm(lab, package)
    shell(lab, "node3", "systemctl disable --now postgresql")
    shell(lab, "node1", database.LISTEN + "systemctl restart postgresql@15-main")
    database.add_module(lab, "postgresql", "db", "")
    in_order(lab, "node1")
    sql(lab, "CREATE TABLE t AS SELECT generate_series(1, 1000)")
    shell(lab, "node1", "cd /; runuser -u postgres -- pg_basebackup -c fast -Ft -X fetch -D - >/srv/base.tar")
    lab.server("node2").path("/srv/base.tar").write_bytes(lab.server("node1").path("/srv/base.tar").read_bytes())
    shell(lab, "node2", "farmctl cluster backup /srv/farmd.backup")


@pytest.fixture
def lab(make_servers):
    lab = make_servers(len(NODES), clients=1, packages=database.PACKAGES, clone_of=with_rows)
    if database.primary(lab) != "node1":
        in_order(lab, "node2")
        shell(lab, "node2", "farmctl switchover db")
    in_order(lab, "node1")
    return lab


def shell(lab, node, script):
    return must(lab, node, "sh", "-ec", script)


def join_line(lab, node, command):
    return re.search(r"farmctl join 10.*", shell(lab, node, command))[0]


def recover(lab, node, options="", *, typed=None, exits=ExitCode.OK):
    """Run it in a script, or at a terminal with the answers `typed`. Returns all that it printed."""
    command = f"farmctl recover --wait 60 {options}"
    argv = command.split() if typed is None else ["script", "-qec", command, "/dev/null"]
    done = lab.server(node).run(argv, text=typed or "", timeout=200)
    print(f"{node}# {command}\n{done.stderr}{done.stdout}")
    assert done.returncode == exits
    return done.stdout if "--json" in options and not exits else done.stderr + done.stdout


def rows(lab):
    """What a client finds at its first try; None if it is not served."""
    ask = ["psql", "-d", f"host={VIP} user=postgres connect_timeout=3", "-Atc", "SELECT count(*) FROM t"]
    done = lab.exec("client1", ask)
    return None if done.returncode else int(done.stdout)


def add_rows(lab, count):
    sql(lab, f"INSERT INTO t SELECT generate_series(1, {count})")


def wait_cause(lab, node, code):
    """Until `status` has this one error. It must lead to `recover`, and blame no disk."""
    shown = [""]

    def is_named():
        shown[0] = lab.server(node).run(["farmctl", "status"]).stdout
        return re.findall(r"(?m)^!! .*\[([a-z-]+)\]$", shown[0]) == [code]

    try:
        Farm(lab).wait(f"status names only {code}", is_named, seconds=60)
    finally:
        print(shown[0])
    assert "farmctl recover" in shown[0]
    assert not re.search(r"\bdisk\b", shown[0])


def erase(lab, node, *paths):
    """Delete files from the disk of a server that is off."""
    server = lab.server(node)
    wait_free(server.home / "disk.img")
    script = f"mount -o loop disk.img root; rm -rf {' '.join(f'root{path}' for path in paths)}; umount root"
    subprocess.run(["unshare", "--mount", "sh", "-ec", script], cwd=server.home, check=True)


def boot(lab, *nodes):
    get_power(lab, *nodes)
    for node in nodes:
        lab.server(node).wait_up()


def leave_node2_stale(lab):
    """node1 takes 10 more rows alone, and dies."""
    lose_power(lab, "node2")
    wait_state(lab, "node1", "ALONE (Ready)")
    add_rows(lab, 10)
    lose_power(lab, "node1")
    boot(lab, "node2")
    wait_cause(lab, "node2", "no-current-replica")


def test_the_last_node_serves_without_quorum_and_new_servers_join_at_once(lab):
    assert json.loads(recover(lab, "node3", "--json --yes"))["data"]["actions"] == []
    lose_power(lab, "node3", "node1", "node2")
    for node in ("node1", "node3"):
        erase(lab, node, *FARMD_FILES)
    boot(lab, *NODES)
    wait_cause(lab, "node2", "no-lease")

    refusal = " ".join(recover(lab, "node2", "--yes", exits=ExitCode.REFUSED).split())
    assert "--accept off:node1 --accept off:node3 --accept loss:db" in refusal
    assert rows(lab) is None
    said = recover(lab, "node2", typed=ALL_BUT_NODE2)
    assert rows(lab) == 1000

    for node, command in zip(("node1", "node3"), re.findall(r"`(farmctl node replace .*)`", said), strict=True):
        shell(lab, node, join_line(lab, "node2", f"{command} --yes"))
    shell(lab, "node2", "farmctl status --wait 100")
    lose_power(lab, "node2")
    Farm(lab).wait("node1 misses node2", lambda: not lab.api("node1").status().data["healthy"])
    assert json.loads(recover(lab, "node1", "--json --yes"))["data"]["actions"] == []
    assert rows(lab) == 1000


def test_the_newer_replica_serves_after_the_voters_have_lost_their_records(lab):
    """The only record that is left names the stale replica."""
    lose_power(lab, "node2")
    wait_state(lab, "node1", "ALONE (Ready)")
    add_rows(lab, 10)
    lose_power(lab, "node1", "node3")
    for node in ("node1", "node3"):
        erase(lab, node, "/var/lib/farmd/registers", "/var/lib/farmd/voters")
    boot(lab, *NODES)
    wait_cause(lab, "node2", "records-lost")

    assert "What would be lost:\n  Nothing" in recover(lab, "node2", "--yes")
    assert rows(lab) == 1010
    in_order(lab, "node1")


@pytest.mark.parametrize(("kept", "count"), [("node1", 1010), ("node2", 1001)])
def test_a_stale_replica_serves_and_either_side_of_the_split_brain_can_be_kept(lab, kept, count):
    leave_node2_stale(lab)
    plan = json.loads(recover(lab, "node3", "--dry-run --json"))["data"]
    assert ([one["kind"] for one in plan["losses"]], plan["must_be_off"]) == (["stale"], ["node1"])
    assert plan["replicas"][0]["last_write"]
    recover(lab, "node2", "--yes --off node1", exits=ExitCode.REFUSED)
    assert rows(lab) is None
    recover(lab, "node3", "--yes --off node1 --accept-loss db")
    assert rows(lab) == 1000

    add_rows(lab, 1)
    boot(lab, "node1")
    wait_cause(lab, "node1", "split-brain")
    assert "--keep db=node1" in recover(lab, "node1", "--yes --accept-loss db", exits=ExitCode.REFUSED)
    if kept == "node1":  # The first try loses its terminal when it has stopped the primary.
        shell(lab, "node1", "farmctl recover --yes --accept-loss db --keep db=node1 2>&1 | sed '/^-> Stop/q'")
        assert rows(lab) is None
    recover(lab, "node1", typed=f"{kept}\nloss:db\n")
    assert rows(lab) == count
    in_order(lab, kept)


def test_a_backup_is_restored_without_the_old_primary(lab):
    add_rows(lab, 5)
    leave_node2_stale(lab)
    assert DATA in recover(lab, "node2", "--restore db --yes --off node1 --accept-loss db")
    lab.power("node2", Power.REBOOT)
    recover(lab, "node2", "--restore db --yes --off node1 --accept-loss db")
    wait_cause(lab, "node2", "restore-unfinished")
    assert rows(lab) is None

    shell(lab, "node2", RESTORE)
    recover(lab, "node2", "--restored db --yes")
    assert rows(lab) == 1000


def test_one_new_server_serves_from_backups_after_all_nodes_are_lost(lab):
    add_rows(lab, 5)
    lose_power(lab, *NODES)
    erase(lab, "node2", *FARMD_FILES, f"{DATA}/*")
    boot(lab, "node2")
    shell(lab, "node2", "farmctl cluster restore /srv/farmd.backup")
    wait_cause(lab, "node2", "farm-not-started")

    recover(lab, "node2", "--restore db", typed=ALL_BUT_NODE2)
    shell(lab, "node2", RESTORE)
    recover(lab, "node2", "--restored db --yes")
    assert rows(lab) == 1000
