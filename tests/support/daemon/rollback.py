# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/unit/daemon/changes/test_rollback.py` shares with other tests."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

from tests.support.daemon.coordinator import Cluster, agreed_change, api_of


def order(cluster: Cluster, **body: Any) -> int:
    """Order a change by the API of node0. Returns the revision's number."""
    return int(asyncio.run(agreed_change(api_of(cluster.keepers["node0"]), **body))["revision"])


def before_a_database(home: Path, port: int) -> tuple[Cluster, Path]:
    """Revision 1 has a rule for `port`. node0 has the files of a mirror module for port 5432, which nobody applied."""
    cluster = Cluster(home)
    rule = f'[[rule]]\nname = "first"\nvip = "192.0.2.100"\nprotocol = "tcp"\nreplicated = true\nport = {port}\n'
    order(cluster, farm_toml=cluster.files("node0").farm_toml + rule)
    module = home / "node0/modules/db"
    module.mkdir(parents=True)
    pair = 'mode = "mirror"\nnodes = ["node0", "node1"]\ndirectories = ["/srv/db"]\nservices = ["db"]\n'
    (module / "module.toml").write_text(f'{pair}[[vip]]\naddress = "192.0.2.100"\n[[rule]]\nport = 5432\n')
    return cluster, module
