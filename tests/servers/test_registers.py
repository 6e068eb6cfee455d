# SPDX-License-Identifier: Apache-2.0
"""A database on two of five servers: whoever else is off, it fails over as long as a majority has power."""

from __future__ import annotations

from pathlib import Path

import pytest

from farmd.lab.lab import Lab
from tests.servers import database
from tests.servers.conftest import MakeServers
from tests.servers.database import committing_clients, get_power, goes_on, in_order, lose_power, other, primary

pytestmark = pytest.mark.lab


@pytest.fixture(scope="module")
def lab(module_servers: MakeServers, package: Path) -> Lab:
    lab = module_servers(5, clients=1, packages=database.PACKAGES)
    database.protect(lab, package)
    return lab


def test_the_database_fails_over_while_a_third_server_is_off(lab: Lab, tmp_path: Path) -> None:
    """The three servers without a replica all vote alike, so one stands for each."""
    serving = primary(lab)
    with committing_clients(lab, tmp_path) as commits:
        lose_power(lab, "node3")
        goes_on(lab, commits)
        lose_power(lab, serving)
        database.wait_state(lab, other(serving), "ALONE (Ready)")
        goes_on(lab, commits)
        get_power(lab, "node3", serving)
        in_order(lab, other(serving))
