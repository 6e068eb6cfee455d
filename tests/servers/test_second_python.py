# SPDX-License-Identifier: Apache-2.0
"""farmd as users run it: from the package, under systemd, on Debian 13 with its Python 3.13.

Unit tests alone have missed a farmd that never served on a newer Python. The tests build on each other.
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from farmd.model.cluster.nodes import Power
from tests.servers.conftest import MakeServers
from tests.servers.installing import NODES, assert_served_by, form, must
from tests.support.servers.guard_mount import begin_mirror

pytestmark = pytest.mark.lab


@pytest.fixture(scope="module")
def lab(module_servers: MakeServers, package: Path) -> Lab:
    lab = module_servers(len(NODES), clients=1, debian=(13,))
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda node: lab.server(node).install(package), NODES))
    return lab


def test_init_and_join_form_a_farm_that_serves(lab: Lab) -> None:
    form(lab)

    assert_served_by(lab, NODES)
    assert must(lab, "node1", "/usr/lib/farmd/bin/python3 --version").startswith("Python 3.13.")


def test_the_installation_has_compiled_the_methods_of_dataclasses(lab: Lab) -> None:
    hook = 'sys.addaudithook(lambda event, values: event == "compile" and print(values[0]))'
    compiled = must(lab, "node1", f"/usr/lib/farmd/bin/python3 -I -c 'import sys; {hook}; import farmd.client'")

    assert "def __init__" not in compiled


def test_a_mirror_replicates_and_what_was_flushed_outlives_a_power_cut(lab: Lab) -> None:
    """Only a whole server has the limits of the mirror's unit, and other services with mount namespaces."""
    for node in NODES:
        must(lab, node, "mkdir /srv/data")
    begin_mirror(lab, "/srv/data")
    must(lab, "node1", "echo written >/srv/data/file; sync /srv/data/file /srv/data")

    lab.power("node2", Power.CUT)
    assert_served_by(lab, ["node1"])
    lab.power("node2", Power.ON)

    copy = "/var/lib/farmd/mirrors/db/copy"
    Farm(lab).wait(
        "the agent is back", lambda: not lab.server("node2").run(["mountpoint", copy]).returncode, seconds=90
    )
    assert must(lab, "node2", f"cat {copy}/file") == "written\n"
    assert_served_by(lab, NODES)
