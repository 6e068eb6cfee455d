# SPDX-License-Identifier: Apache-2.0
"""A serving cluster goes from Debian 12 to 13, one server after the other. Needs this machine's mirror of Debian."""

from __future__ import annotations

import shutil
import time
from pathlib import Path

import pytest

from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from farmd.lab.newcomers import Fate, Newcomers
from farmd.lab.plan import PORT_BY_ADDRESS
from farmd.lab.serverdisk import sources_for
from farmd.model.cluster.nodes import Power
from tests.servers.conftest import MakeServers
from tests.servers.database import PAIR, form_farm, must
from tests.support.servers.distribution_upgrade import (
    APT,
    SOURCES,
)

pytestmark = pytest.mark.lab


def download_debian_13(lab: Lab) -> None:
    """Once for all servers. Only this step sees this machine's network: packages' scripts run in the server's own."""
    first, *others = map(lab.server, PAIR)
    for file in first.path(SOURCES).iterdir():
        file.write_text(sources_for(13, file.read_text()))
    for command in (["update", "--error-on=any"], ["full-upgrade", "--download-only"]):
        done = first.run([*APT, *command], outer_network=True)
        assert done.returncode == 0, done.stderr
    for server in others:
        for folder in (SOURCES, "/var/lib/apt/lists", "/var/cache/apt/archives"):
            shutil.copytree(first.path(folder), server.path(folder), dirs_exist_ok=True)


def upgrade(lab: Lab, node: str) -> None:
    must(lab, node, "farmctl", "drain", node)
    must(lab, node, *APT, "-oDpkg::Options::=--force-confold", "full-upgrade")
    must(lab, node, *APT, "autoremove", "--purge")
    lab.power(node, Power.REBOOT)
    must(lab, node, "farmctl", "status", "--wait")
    must(lab, node, "farmctl", "undrain", node)
    Farm(lab).wait_serving(PAIR, seconds=120)


@pytest.mark.timeout(3000)
def test_no_client_is_refused(make_servers: MakeServers, package: Path) -> None:
    lab = make_servers(len(PAIR), clients=1, debian=(12,))
    form_farm(lab, package)
    download_debian_13(lab)

    with Newcomers(lab.plan, 0.05, PORT_BY_ADDRESS, ipv6=False) as newcomers:
        for node in PAIR:
            upgrade(lab, node)
        upgraded_ns = time.time_ns()
        Farm(lab).wait("clients come to the upgraded cluster", lambda: len(newcomers.since(upgraded_ns)) > 20)

    came = newcomers.since(0)
    print(f"{len(came)} clients; the longest wait for a connection was {max(one.wait_ms for one in came):.0f} ms")
    assert [one for one in came if one.fate is not Fate.ANSWERED] == []
    for node in PAIR:
        assert must(lab, node, "cat", "/etc/debian_version").startswith("13.")
        assert "python3.13" in must(lab, node, "sh", "-c", "readlink /proc/$(systemctl show -P MainPID farmd)/exe")
