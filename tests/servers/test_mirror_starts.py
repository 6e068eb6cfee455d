# SPDX-License-Identifier: Apache-2.0
"""The one test in `make test` that runs a mirror as users do: from the package, and under systemd.

Only a whole server has the limits of the mirror's unit, and other services with mount namespaces of their own.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.servers.bytecode import install_on_all
from tests.servers.conftest import MakeServers
from tests.servers.database import PAIR, must
from tests.servers.test_cover import begin_mirror

pytestmark = pytest.mark.lab


def test_a_mirror_starts_under_systemd_and_replicates(make_servers: MakeServers, package: Path) -> None:
    lab = make_servers(len(PAIR), clients=1)
    install_on_all(lab, package)
    for node in PAIR:
        must(lab, node, "mkdir", "/srv/data")
    begin_mirror(lab, "/srv/data")

    must(lab, "node1", "sh", "-ec", "echo written > /srv/data/file; sync /srv/data/file")

    assert must(lab, "node2", "cat", "/var/lib/farmd/mirrors/db/copy/file") == "written\n"
    for node in PAIR:
        must(lab, node, "systemctl", "is-active", "farm-mirror@db")
        must(lab, node, "farmctl", "mirror", "status", "--check")
