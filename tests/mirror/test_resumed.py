# SPDX-License-Identifier: Apache-2.0
"""A comparison of everything goes on where a broken connection has interrupted it."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from tests.mirror.support.nodes import MirrorNode, TwoNodes, equal
from tests.mirror.support.writing import until

pytestmark = [pytest.mark.root, pytest.mark.lab]

FOLDERS, FILE_BYTES = 64, 1 << 20


def _read_bytes(node: MirrorNode) -> int:
    """What its agent has read so far. On a primary the agent itself reads for a comparison."""
    return int(Path(f"/proc/{node.pids()[0]}/io").read_text().split()[1])


def test_an_interrupted_comparison_does_not_read_the_finished_folders_again() -> None:
    with TwoNodes("rme", disks={1: "256M", 2: "256M"}, rate_bytes_s=4_000_000, slowdown=0, peer_timeout_s=2.0) as nodes:
        one, two = nodes.nodes
        for number in range(FOLDERS):
            (one.data / str(number)).mkdir()
            (one.data / f"{number}/table").write_bytes(os.urandom(FILE_BYTES))
        one.ctl("promote", "--accept", "first", "--yes")

        def arrived_bytes() -> int:
            return sum(path.stat().st_blocks * 512 for path in two.data.glob("*/table"))

        until("most has arrived", lambda: arrived_bytes() > FOLDERS * FILE_BYTES * 7 // 8)
        nodes.cut()
        for node in nodes.nodes:
            assert not node.wait("cut off", lambda status: not status["peer"]["connected"])["in_sync"]
        before_bytes = _read_bytes(one)
        nodes.mend()
        one.wait_in_sync()

        assert _read_bytes(one) - before_bytes < FOLDERS * FILE_BYTES
        equal(nodes, one)
