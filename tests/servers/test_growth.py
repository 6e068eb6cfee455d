# SPDX-License-Identifier: Apache-2.0
"""A module is set up on unlike servers, and changes while clients commit. The tests build on each other."""

from __future__ import annotations

import json
import re
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from farmd.lab.plan import GATEWAY, VIP
from tests.servers.bytecode import install
from tests.servers.conftest import MakeServers
from tests.servers.database import (
    LISTEN,
    NODES,
    PACKAGES,
    PAIR,
    SERVES,
    committing_clients,
    get_power,
    goes_on,
    lose_power,
    sql,
    state,
    wait_state,
)

pytestmark = pytest.mark.lab

_OTHER_IDS = """
systemctl stop postgresql@15-main
uid=$(id -u postgres) gid=$(id -g postgres)
usermod -u {number} postgres; groupmod -g {number} postgres
chown -Rh --from=$uid postgres {places}; chgrp -h postgres $(find {places} -gid $gid)
systemctl start postgresql@15-main
""".replace("{places}", "/var/lib/postgresql /etc/postgresql /var/log/postgresql /run/postgresql")
_NOTES = """
cat >/etc/systemd/system/notes.service <<END
[Service]
DynamicUser=yes
User=notes-%H
StateDirectory=notes
ExecStartPre=sh -c 'hostname >>/var/lib/notes/ran-on'
ExecStart=python3 -m http.server --directory /var/lib/notes 8090
[Install]
WantedBy=multi-user.target
END
systemctl daemon-reload
"""
"""systemd derives the number of a dynamic user from its name, and %H gives each server another name."""
_CAP_SYS_RESOURCE = 24


def sh(lab: Lab, node: str, script: str) -> str:
    """All that a script prints. If it fails, so does the test, with what farmd knows."""
    done = lab.server(node).run(["bash", "-ec", f"exec 2>&1\n{script}"], timeout=200)
    assert done.returncode == 0, done.stdout + report(lab)
    return done.stdout


def report(lab: Lab) -> str:
    script = "farmctl status; farmctl events --limit 25; journalctl -n 12 -o cat -u 'farm-mirror@*'"
    servers = [lab.server(node) for node in NODES if lab.server(node).pid()]
    return "".join(f"\n--- {one.name}\n{one.run(['sh', '-c', script]).stdout}" for one in servers)


@pytest.fixture(scope="module")
def lab(module_servers: MakeServers, package: Path) -> Lab:
    """Three nodes whose PostgreSQL listens on all addresses, with other ids on each. `init` names no port."""
    lab = module_servers(len(NODES), clients=1, packages=PACKAGES)

    def prepare(node: str) -> None:
        lab.server(node).run(["ip", "route", "add", "default", "via", str(GATEWAY)])
        install(lab, node, package)
        sh(lab, node, LISTEN + _OTHER_IDS.format(number=400 + NODES.index(node)))

    with ThreadPoolExecutor() as pool:
        list(pool.map(prepare, NODES))
    sh(lab, "node1", f"farmctl init --vip {VIP}")
    for node in NODES[1:]:
        invitation = json.loads(sh(lab, "node1", "farmctl --json invite"))["data"]
        sh(lab, node, f"farmctl join {invitation['address']} {invitation['token']}")
    Farm(lab).wait_serving(NODES, seconds=120)
    return lab


def in_sync(lab: Lab, primary: str, standby: str, name: str = "db") -> None:
    try:
        wait_state(lab, primary, "PRIM (Ready)", name=name)
        wait_state(lab, standby, "SECOND (Ready)", name=name)
    except Exception as error:
        raise AssertionError(report(lab)) from error


def wait_problem(lab: Lab, node: str, code: str) -> None:
    Farm(lab).wait(
        f"{node} reports {code}", lambda: code in [one["code"] for one in Farm(lab).status(node)["problems"]]
    )


def wait_no_replica(lab: Lab, node: str) -> None:
    def is_gone() -> bool:
        return "db" not in [one["name"] for one in lab.api(node).mirrors().data["mirrors"]]

    Farm(lab).wait(f"{node} has no replica of db", is_gone, seconds=120)


def add_tablespace(lab: Lab, node: str, name: str) -> None:
    sh(lab, node, f"install -d -o postgres -g postgres /srv/{name}")
    sql(lab, f"CREATE TABLESPACE {name} LOCATION '/srv/{name}'")
    sql(lab, f"CREATE TABLE in_{name} TABLESPACE {name} AS SELECT 42")


def test_the_vip_leads_to_no_database_before_the_module(lab: Lab) -> None:
    def answers(address: object) -> bool:
        return lab.exec("client1", ["pg_isready", "-t", "5", "-h", str(address)]).returncode == 0

    assert [answers(one) for one in ("10.77.0.11", "10.77.0.12", VIP)] == [True, True, False]
    sh(lab, "node1", "farmctl status --wait 120")


def test_add_finds_a_free_port_disables_the_unit_and_says_how_to_back_up(lab: Lab) -> None:
    sh(lab, "node2", "systemd-run python3 -m http.server 7800; until ss -ltn | grep -q :7800; do sleep .1; done")
    sql(lab, "CREATE TABLE t (client int, n int, PRIMARY KEY (client, n))", "10.77.0.11")
    said = sh(lab, "node1", "farmctl module add postgresql --name db --with node2 --yes")
    in_sync(lab, *PAIR)

    assert "mirror_port = 7801" in said
    assert [lab.server(node).run(["systemctl", "is-enabled", "postgresql"]).stdout for node in NODES] == [
        *("disabled\n", "disabled\n", "enabled\n")
    ]
    (backup,) = re.findall(r"`(tar --one-file-system [^`]*)`", said)
    saved = sh(lab, "node1", f"cd /var/tmp; {backup} 2>/dev/null || true; tar -tf backup.tar")
    assert {"PG_VERSION", "pg_hba.conf", "pg_control"} <= {Path(line).name for line in saved.splitlines()}


def test_the_database_runs_on_a_standby_with_other_ids(lab: Lab, tmp_path: Path) -> None:
    sh(lab, "node1", "farmctl status --wait 120; farmctl module drill db --standby")
    with committing_clients(lab, tmp_path):
        sh(lab, "node1", "farmctl switchover db")
        in_sync(lab, "node2", "node1")
        assert sh(lab, "node2", "stat -c %u:%g /var/lib/postgresql/15/main/global/pg_control") == "401:401\n"
        lose_power(lab, "node2")
        wait_state(lab, "node1", SERVES)
    get_power(lab, "node2")
    in_sync(lab, *PAIR)
    assert "postgresql" not in sh(lab, "node2", "systemctl --failed --plain")


def test_a_module_is_removed_and_added_again_after_a_restart_of_farmd(lab: Lab) -> None:
    sh(lab, "node1", "systemctl restart farmd")
    in_sync(lab, *PAIR)
    add_tablespace(lab, "node1", "early")
    sh(lab, "node1", "farmctl module remove db --yes")
    wait_no_replica(lab, "node2")
    assert "fuse" not in sh(lab, "node1", "grep postgresql /proc/$(systemctl show -P MainPID farmd)/mountinfo || :")

    sh(lab, "node1", "farmctl module add postgresql --name db --with node2 --yes --accept data-set-aside")
    in_sync(lab, *PAIR)
    assert sql(lab, "TABLE in_early") == "42\n"


def test_a_tablespace_is_added_with_one_restart_and_fails_over(lab: Lab, tmp_path: Path) -> None:
    add_tablespace(lab, "node1", "ts")
    assert "not its primary" in sh(lab, "node2", "! farmctl module change db --add-directory /srv/ts --yes")
    with committing_clients(lab, tmp_path) as commits:
        assert "restarts once" in sh(lab, "node1", "farmctl module change db --add-directory /srv/ts --yes")
        in_sync(lab, *PAIR)
        goes_on(lab, commits)
        assert len({one.server for one in commits.seen()}) == 2
        begin_ns, end_ns = commits.pause_ns(commits.seen()[0].at_ns)
        print(f"no commit for {(end_ns - begin_ns) / 1e9:.1f} s")
        sh(lab, "node1", "farmctl switchover db")
    assert sql(lab, "TABLE in_ts") == "42\n"
    in_sync(lab, "node2", "node1")


def test_a_power_cut_in_the_middle_promotes_no_node_without_the_directory(lab: Lab, tmp_path: Path) -> None:
    add_tablespace(lab, "node2", "more")
    settings = lab.server("node2").path("/var/lib/farmd/mirrors/db")
    change = lab.server("node2").command(["farmctl", "module", "change", "db", "--add-directory", "/srv/more", "--yes"])
    with committing_clients(lab, tmp_path), subprocess.Popen(change, stdin=subprocess.DEVNULL):

        def has_begun() -> bool:
            return (settings / "next.toml").exists() or "/srv/more" in (settings / "mirror.toml").read_text()

        Farm(lab).wait("the agent has stopped", has_begun, seconds=60)
        lose_power(lab, "node2")
        refusal = "[no-current-replica]"
        Farm(lab).wait("node1 is refused", lambda: refusal in sh(lab, "node1", "farmctl status || :"), seconds=120)
        assert state(lab, "node1") not in SERVES
        get_power(lab, "node2")
        in_sync(lab, "node2", "node1")
        sh(lab, "node2", "farmctl switchover db")
    assert sql(lab, "TABLE in_more") == "42\n"
    in_sync(lab, *PAIR)


def test_a_directory_in_use_is_refused_and_the_database_goes_on(lab: Lab) -> None:
    sh(lab, "node1", "mkdir /srv/busy; systemd-run --unit busy --working-directory /srv/busy sleep 600")
    assert "sleep (pid" in sh(lab, "node1", "! farmctl module change db --add-directory /srv/busy --yes")
    in_sync(lab, *PAIR)
    wait_problem(lab, "node1", "layout-not-in-force")


def test_directories_are_dropped_and_files_excluded(lab: Lab, tmp_path: Path) -> None:
    for statement in ("DROP TABLE in_more", "DROP TABLESPACE more", "CHECKPOINT"):
        sql(lab, statement)
    with committing_clients(lab, tmp_path):
        drop = "--drop-directory /srv/more --drop-directory /srv/busy"
        sh(lab, "node1", f"farmctl module change db {drop} --exclude '*.own' --yes; touch /srv/ts/file.own")
        in_sync(lab, *PAIR)
    assert [sh(lab, node, "findmnt /srv/more || :") for node in PAIR] == ["", ""]
    assert "file.own" not in sh(lab, "node2", f"ls {lab.api('node2').mirror('db').data['copies']['/srv/ts']}")


def test_a_unit_whose_user_and_directory_systemd_makes_fails_over(lab: Lab) -> None:
    for node in PAIR:
        sh(lab, node, _NOTES)
    sh(lab, "node1", "systemctl enable --now notes; until ss -ltn | grep -q :8090; do sleep .1; done")
    sh(lab, "node1", "farmctl module add mirror --name notes --service notes --with node2 --image 300M --yes")
    in_sync(lab, *PAIR, "notes")

    sh(lab, "node1", "farmctl switchover notes")
    assert lab.exec("client1", ["curl", "-sS", f"http://{VIP}:8090/ran-on"]).stdout == "node1\nnode1\nnode2\n"


def test_an_image_grows_without_a_restart(lab: Lab) -> None:
    """`tests/kernels/image_growth.py` has the ext4's part for machines on which root lacks the right to resize."""
    in_sync(lab, "node2", "node1", "notes")
    runs = sh(lab, "node2", "systemctl show -P InvocationID notes")
    done = lab.server("node2").run(["farmctl", "module", "change", "notes", "--image", "600M"])

    if int(sh(lab, "node2", "grep CapBnd /proc/1/status").split()[1], 16) >> _CAP_SYS_RESOURCE & 1:
        assert done.returncode == 0, done.stderr
        assert int(sh(lab, "node2", "df -m --output=size /var/lib/private/notes").split()[1]) > 500
    else:
        assert "CAP_SYS_RESOURCE" in done.stderr, done.stderr + report(lab)
        wait_problem(lab, "node2", "image-not-grown")
    (copy,) = lab.api("node1").mirror("notes").data["copies"].values()
    assert sh(lab, "node1", f"stat -c %s {copy}/farmd.image") == f"{600 << 20}\n"
    assert sh(lab, "node2", "systemctl show -P InvocationID notes") == runs
    assert "cannot shrink" in sh(lab, "node2", "! farmctl module change notes --image 300M")


def test_the_standby_moves_without_a_restart_and_takes_over(lab: Lab, tmp_path: Path) -> None:
    edit = "EDITOR='sed -i s/node2/node3/' farmctl module edit db"
    assert "could still take it over" in sh(lab, "node1", f"! {edit}")
    with committing_clients(lab, tmp_path) as commits:
        sh(lab, "node1", "farmctl module change db --with node3 --yes")
        in_sync(lab, "node1", "node3")
        goes_on(lab, commits)
        assert len({one.server for one in commits.seen()}) == 1
        wait_no_replica(lab, "node2")
        assert sh(lab, "node2", "cat /var/lib/postgresql/15/main/PG_VERSION") == "15\n"
        lose_power(lab, "node1")
        wait_state(lab, "node3", SERVES)
    assert sql(lab, "TABLE in_ts") == "42\n"
