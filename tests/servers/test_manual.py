# SPDX-License-Identifier: Apache-2.0
"""The commands of the README, of the PostgreSQL guide and of examples/, typed into a terminal on whole servers."""

from __future__ import annotations

import re
import shutil
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from farmd.lab.plan import GATEWAY, VIP
from farmd.model.cluster.nodes import Power
from tests.acceptance.visitors import AS_INSTALLED
from tests.servers.applications import sh
from tests.servers.bytecode import install
from tests.servers.conftest import MakeServers
from tests.servers.database import NODES, PAIR, sql
from tests.servers.documents import ROOT, blocks, recipe
from tests.servers.terminal import HERE, follow, in_lab, type_in

pytestmark = pytest.mark.lab
postgresql_page = pytest.mark.rotates(1, group="postgresql_page")


def servers(make_servers: MakeServers, package: Path, *packages: str, installed: Sequence[str]) -> Lab:
    lab = make_servers(len(NODES), clients=1, packages=packages)
    for node in NODES:
        sh(lab, node, f"mkdir {HERE}; ip route add default via {GATEWAY} || true")
        shutil.copy(package, lab.server(node).path(HERE))
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda node: install(lab, node, package), installed))
    return lab


def example(lab: Lab, name: str, *, without: str = "") -> str:
    """Copy an example to all servers, and type each block of its README where its first line says."""
    folder = ROOT / "examples" / name
    for host in lab.plan.members:
        target = lab.server(host.name).path(HERE)
        shutil.copytree(folder, target, dirs_exist_ok=True)
        for file in (path for path in folder.rglob("*") if path.is_file()):
            (target / file.relative_to(folder)).write_text(in_lab(file.read_text()))
    commands = [each for each in blocks(folder / "README.md", "sh") if not (without and without in each)]
    hosts = (" ".join(re.findall(r"node\d", each.partition("\n")[0])) or "client1" for each in commands)
    return follow(lab, commands, *hosts)


class TestWebsite:
    """One lab for all steps, in order: `init` and `join` succeed on a server that is in the cluster already."""

    @pytest.fixture(scope="class")
    @classmethod
    def lab(cls, module_servers: MakeServers, package: Path) -> Iterator[Lab]:
        lab = servers(module_servers, package, "bind9", "prometheus", installed=["node3"])
        for node in PAIR:
            sh(lab, node, f"{AS_INSTALLED}systemctl disable --now prometheus")
        yield lab
        lab.down()

    def test_the_readme_installs_a_cluster(self, lab: Lab) -> None:
        (steps,) = (block for block in blocks(ROOT / "README.md") if "farmctl init" in block)
        follow(lab, steps.splitlines(), "node1 node2", "node1", "node2", "node1")
        Farm(lab).wait_serving(PAIR, seconds=60)
        assert "<html" in type_in(lab, "client1", "curl -fsS http://192.0.2.100/")

    def test_the_website_example(self, lab: Lab) -> None:
        assert example(lab, "website").startswith("ok from node")
        type_in(lab, "node1", "farmctl module remove web")

    def test_the_safekit_example(self, lab: Lab) -> None:
        assert "<html" in example(lab, "safekit")
        Farm(lab).wait(
            "it is up on node2",
            lambda: any(module["state"] == "UP" for module in lab.api("node2").modules().data["modules"]),
        )

    def test_the_dns_example(self, lab: Lab) -> None:
        # `init` refuses another port on a server that is in the cluster already.
        assert example(lab, "dns", without="farmctl init") == "203.0.113.80\n"

    def test_the_prometheus_example_scrapes_both_nodes_and_serves_each_runbook(self, lab: Lab) -> None:
        example(lab, "prometheus")

        def ask(path: str) -> str:
            return lab.exec("client1", ["curl", "-fsS", in_lab(f"http://192.0.2.13:9090{path}")]).stdout

        Farm(lab).wait("both are scraped", lambda: ask("/api/v1/query?query=farm_up").count('"1"]') == 2, seconds=90)
        runbooks = set(re.findall(r"externalURL }}(/user/[\w/-]+\.html)", ask("/api/v1/rules")))
        assert len(runbooks) > 5
        assert [path for path in runbooks if "<h1" not in ask(path)] == []

    def test_the_python_of_the_package_has_the_client(self, lab: Lab) -> None:
        said = type_in(lab, "node1", recipe("reference/client.md", "/usr/lib/farmd/bin/python3"))

        assert said.splitlines()[-1] == "node1"


@postgresql_page
def test_the_postgresql_guide_ends_with_a_database_that_fails_over(make_servers: MakeServers, package: Path) -> None:
    lab = servers(make_servers, package, "postgresql", installed=NODES)
    sh(lab, "node1", in_lab("echo 'host all all 192.0.2.0/24 trust' >>/etc/postgresql/15/main/pg_hba.conf"))
    commands = blocks(ROOT / "docs/how-to/database.md", "sh")
    assert [block.count("\n") for block in commands[:-1]] == [1] * 5, "five commands, and then the check"
    follow(lab, commands, "node1", "node2", "node1", "node3", "node1", "node1")
    sql(lab, "CREATE TABLE t AS SELECT 42")

    def has_the_row() -> bool:
        ask = ["psql", "-d", f"host={VIP} user=postgres connect_timeout=2", "-Atc", "TABLE t"]
        return lab.exec("client1", ask).stdout == "42\n"

    type_in(lab, "node1", "farmctl status --wait\n" + recipe("how-to/change-database.md", "farmctl switchover"))
    type_in(lab, "node2", "farmctl status --wait")
    lab.power("node2", Power.CUT)
    Farm(lab).wait("node1 has taken over", has_the_row, seconds=90)

    lab.power("node3", Power.CUT)
    Farm(lab).wait("node1 has no quorum", lambda: not has_the_row(), seconds=30)
    type_in(lab, "node1", recipe("runbooks/no-quorum.md", "farmctl recover"), "off:node2\noff:node3\n")
    Farm(lab).wait("the last node serves", has_the_row, seconds=90)


@postgresql_page
def test_the_postgresql_example(make_servers: MakeServers, package: Path) -> None:
    lab = servers(make_servers, package, "postgresql", installed=NODES)
    assert "accepting connections" in example(lab, "postgresql")
