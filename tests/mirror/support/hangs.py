# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/mirror/test_hangs.py` shares with other tests."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import contextmanager

from tests.mirror.support.disks import write
from tests.mirror.support.nodes import MirrorNode, TwoNodes
from tests.mirror.support.power import VolatileDisk
from tests.mirror.support.sharing import run


@contextmanager
def frozen(node: MirrorNode) -> Iterator[None]:
    """Its second file system takes no changes."""
    run("fsfreeze", "--freeze", node.second)
    try:
        yield
    finally:
        run("fsfreeze", "--unfreeze", node.second)


@contextmanager
def silent(node: MirrorNode) -> Iterator[None]:
    """The device of its replica, its record and its logs answers nothing."""
    assert isinstance(node.disk, VolatileDisk)
    with node.disk.hanging():
        yield


def takes_over(nodes: TwoNodes, waiting: Future[None]) -> None:
    """Node 2 serves with all that was committed, and the write that waited on node 1 has failed."""
    nodes.two.wait("primary", lambda status: status["role"] == "primary")
    assert isinstance(waiting.exception(30), OSError)
    assert (nodes.two.directories[-1] / "table").read_bytes() == b"committed"
    write(nodes.two.directories[-1] / "table", b"committed later")


# Each last pass of a comparison takes longer by as many seconds as the file `delay` says.
SLOW_LAST_PASS = """
import asyncio, pathlib
from farmd.mirror.node.replication.resync import Resync

async def run_pass(resync, *arguments, run=Resync.run_pass, **more):
    if resync.running and resync.running.freezes_changes:
        await asyncio.sleep(float(pathlib.Path({delay!r}).read_text()))
    return await run(resync, *arguments, **more)

Resync.run_pass = run_pass
"""
