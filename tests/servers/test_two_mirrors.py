# SPDX-License-Identifier: Apache-2.0
"""Two whole servers with etcd as their tiebreaker. Each is primary of one mirror, and has the replica of the other."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from farmd.lab.plan import VIP
from tests.servers.conftest import MakeServers
from tests.servers.counting import add_counter, ask_counter, asking
from tests.servers.database import ETCD, PAIR, etcd_runs, form_farm, get_power, lose_power, must, wait_listed
from tests.support.servers.two_mirrors import (
    wait_in_sync,
)

pytestmark = pytest.mark.lab

PORTS = {"one": 8081, "two": 8082}
HOME = dict(zip(PORTS, PAIR, strict=True))
ASKS = {name: ask_counter(str(VIP), port) for name, port in PORTS.items()}


@pytest.fixture(scope="module")
def lab(module_servers: MakeServers, package: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    lab = module_servers(len(PAIR), clients=1)
    with etcd_runs(lab, tmp_path_factory.mktemp("etcd")):
        form_farm(lab, package)
        must(lab, "node1", "farmctl", "cluster", "tiebreaker", ETCD)
        for name, port in PORTS.items():
            add_counter(lab, name, port)
        yield lab


@pytest.fixture
def crossed(lab: Lab) -> Lab:
    """Each module runs on its own server, and is in sync."""
    lab.heal()
    Farm(lab).wait_serving(PAIR, seconds=120)
    for name, node in HOME.items():
        wait_in_sync(lab, name)
        if lab.api(node).module(name).data["state"] != "PRIM":
            must(lab, PAIR[1 - PAIR.index(node)], "farmctl", "switchover", name)
        wait_listed(lab, node, name, "PRIM  ")
        wait_in_sync(lab, name)
    return lab


def has_both(lab: Lab, node: str) -> bool:
    return Farm(lab).serves(node) and all(lab.api(node).module(name).data["state"] == "ALONE" for name in PORTS)


@pytest.mark.parametrize("way_back_s", [0, 0.1, 0.3, 0.6, None])
def test_both_are_served_when_only_the_way_between_the_servers_breaks(
    crossed: Lab, way_back_s: float | None, tmp_path: Path
) -> None:
    """The way back breaks so much later, or never."""
    with asking(crossed, tmp_path, ASKS):
        crossed.cut("node1", "node2")
        if way_back_s is not None:
            time.sleep(way_back_s)
            crossed.cut("node2", "node1")
        Farm(crossed).wait("one server has both", lambda: any(has_both(crossed, node) for node in PAIR), seconds=60)


def test_both_are_served_when_a_server_loses_its_power(crossed: Lab, tmp_path: Path) -> None:
    with asking(crossed, tmp_path, ASKS):
        lose_power(crossed, "node1")
    get_power(crossed, "node1")


def test_an_application_comes_back_after_a_forced_unmount(crossed: Lab, tmp_path: Path) -> None:
    with asking(crossed, tmp_path, ASKS):
        must(crossed, "node1", "sh", "-c", "umount -f /srv/one 2>&1 | grep busy")


_NOTES_ITS_START = "ExecStartPre=sh -c 'systemctl is-active one >>/var/tmp/starts; true'\n"
_FOLLOW = """
cp -r /etc/farmd/modules/two /var/tmp/
mkdir /var/tmp/job
printf 'mode = "light"\\nservices = ["job"]\\n' >/var/tmp/job/module.toml
for name in two job; do
    printf '\\n[[check]]\\nmodule = "one"\\n' >>/var/tmp/$name/module.toml
    farmctl module add /var/tmp/$name --yes
done
"""


def test_a_mirror_and_a_job_follow_the_primary_that_they_check(crossed, tmp_path):
    """Last in this file: the modules stay together."""
    lab = crossed

    def wait_together(node):
        def is_so():
            units = lab.server(node).run(["systemctl", "is-active", "one", "two", "job"]).stdout.split()
            return units == ["active"] * 3

        Farm(lab).wait(f"all run on {node}", is_so, seconds=90)

    def wait_ready():
        for name in PORTS:
            wait_in_sync(lab, name)

    for node in PAIR:
        units = lab.server(node).path("/etc/systemd/system")
        (units / "job.service").write_text(f"[Service]\nExecStart=sleep infinity\n{_NOTES_ITS_START}")
        for name, line in {"one": "ExecStartPre=sleep 2\n", "two": _NOTES_ITS_START}.items():
            with (units / f"{name}.service").open("a") as unit:
                unit.write(line)
        must(lab, node, "sh", "-c", "systemctl daemon-reload && sync -f /etc")

    with asking(lab, tmp_path, ASKS):
        must(lab, "node1", "sh", "-ec", _FOLLOW)
        wait_together("node1")
        for name, (old, new) in {"one": PAIR, "two": PAIR[::-1]}.items():
            wait_ready()
            must(lab, old, "farmctl", "switchover", name)
            must(lab, new, "sh", "-ec", "for name in one two job; do systemctl is-active $name; done")

        must(lab, "node1", "farmctl", "module", "stop", "job")
        apart = "module job runs on this node, but one, which it follows, runs on node1"
        Farm(lab).wait("status says so", lambda: apart in str(lab.api("node2").status().data), seconds=60)
        must(lab, "node1", "farmctl", "module", "start", "job")
        wait_together("node1")

        wait_ready()
        lose_power(lab, "node1")
        wait_together("node2")
    starts = lab.server("node2").path("/var/tmp/starts").read_text().split()
    assert starts == ["active", "active", "inactive", "active", "active"], "only the job that was apart started alone"
