# SPDX-License-Identifier: Apache-2.0
"""Two virtual machines go from the package to a failover of PostgreSQL: `make vms`. Each test builds on the one before.

etcd on the gateway is their third vote.
"""

from __future__ import annotations

import re
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from farmd.lab.farm import Farm
from farmd.lab.plan import VIP
from farmd.model.nodes import Power
from tests.lab.conftest import lab_name
from tests.servers.conftest import newest_package
from tests.servers.database import ETCD, LISTEN, PAIR, committing_clients, etcd_runs, goes_on, sql, state
from tests.vms.guests import PATIENCE_S, GuestLab, wait

pytestmark = [pytest.mark.lab, pytest.mark.timeout(4 * PATIENCE_S)]

DATA = "/var/lib/postgresql/17/main"
FARMCTL = "farmctl --timeout 60"


def say(text: str) -> None:
    print(time.strftime("%H:%M:%S"), text, flush=True)


def run(lab: GuestLab, node: str, script: str) -> str:
    """What a shell script writes that has to succeed in a guest."""
    say(f"{node}# {script}")
    done = lab.server(node).run(["sh", "-ec", script], timeout=PATIENCE_S)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def wait_answered_by(lab: GuestLab, nodes: list[str]) -> None:
    """Until these nodes serve, each of them has clients of the VIP, and every client is answered."""
    curl = ["curl", "-s", "--max-time", "10", f"http://{VIP}/", "--interface"]
    sources = [str(address.ip) for address in lab.plan.host("client1").addresses if address.version == 4]

    def answers() -> set[str]:
        return {lab.exec("client1", [*curl, source]).stdout.strip() for source in sources}

    wait(f"{nodes} serve", lambda: all(Farm(lab).serves(node) for node in nodes) and answers() == set(nodes))
    say(f"clients are answered by {', '.join(nodes)}")


def wait_module(lab: GuestLab, node: str, wanted: str) -> None:
    wait(f"db is {wanted} on {node}", lambda: state(lab, node) == wanted)
    say(f"db is {wanted} on {node}")


def labels(lab: GuestLab, node: str) -> list[str]:
    """SELinux's types of PostgreSQL's data folder, and of a file in it."""
    return [label.split(":")[2] for label in run(lab, node, f"stat --format=%C {DATA} {DATA}/PG_VERSION").split()]


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[GuestLab]:
    lab = GuestLab(lab_name(), len(PAIR), newest_package())
    try:
        lab.up(say)
        with etcd_runs(lab, tmp_path_factory.mktemp("etcd")):
            yield lab
    finally:
        if lab.plan.directory.exists():
            lab.keep_logs(Path(__file__).parents[2] / ".build" / "vms")
        lab.down()


def test_two_guests_form_a_farm(lab: GuestLab) -> None:
    say(run(lab, "node1", "uname --kernel-release; getenforce"))

    said = run(lab, "node1", f"{FARMCTL} init --vip {VIP} --port 80 --timing slow")
    (join,) = re.findall(r"farmctl (join \S+ \S+)", said)
    run(lab, "node2", f"{FARMCTL} {join}")
    run(lab, "node1", f"{FARMCTL} third-vote {ETCD}")

    wait_answered_by(lab, PAIR)


def test_postgresql_gets_a_copy(lab: GuestLab) -> None:
    run(lab, "node1", f"{LISTEN.replace('/15/', '/17/')}systemctl start postgresql@17-main")
    sql(lab, "CREATE TABLE t (client int, n int, PRIMARY KEY (client, n))", "10.77.0.11")

    run(lab, "node1", f"{FARMCTL} module add postgresql --vip {VIP} --with node2 --name db --yes")

    wait_module(lab, "node1", "PRIM (Ready)")
    wait_module(lab, "node2", "SECOND (Ready)")


def test_after_a_power_cut_the_other_guest_has_all_clients_and_all_commits(lab: GuestLab, tmp_path: Path) -> None:
    with committing_clients(lab, tmp_path) as commits:
        say("node1 loses its power")
        cut_ns = time.monotonic_ns()
        lab.power("node1", Power.CUT)

        wait_answered_by(lab, ["node2"])
        wait_module(lab, "node2", "ALONE (Ready)")
        goes_on(lab, commits)

    first_ns, last_ns = commits.pause_ns(cut_ns)
    say(f"{commits.count()} commits, none lost; no commit for {(last_ns - first_ns) / 1e9:.0f} s")


def test_the_guest_comes_back_by_itself(lab: GuestLab) -> None:
    lab.power("node1", Power.ON)

    wait_module(lab, "node1", "SECOND (Ready)")
    wait_module(lab, "node2", "PRIM (Ready)")
    wait_answered_by(lab, PAIR)


def test_the_mirror_has_the_label_of_the_data(lab: GuestLab) -> None:
    assert labels(lab, "node2") == ["postgresql_db_t"] * 2
