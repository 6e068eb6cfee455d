# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/unit/daemon/changes/test_rules.py` shares with other tests."""

from __future__ import annotations

import asyncio
from pathlib import Path

from tests.support.daemon.coordinator import Cluster


def started(home: Path, count: int = 3) -> Cluster:
    cluster = Cluster(home, count)
    asyncio.run(cluster.catch_up())
    return cluster
