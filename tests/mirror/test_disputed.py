# SPDX-License-Identifier: Apache-2.0
"""A verify has found the primary's file damaged. Only a person's order overwrites the good replica on the secondary."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from tests.mirror.support.disks import write
from tests.mirror.support.nodes import TwoNodes, begin, equal, mutated
from tests.unit.base.findings.worded import mirror_problems

pytestmark = [pytest.mark.root, pytest.mark.lab]
rotates = pytest.mark.rotates(2, group="variants")


def dispute(nodes: TwoNodes) -> None:
    """Node 1 is primary, and has "wrong". Node 2 has "right", and the activity logs name the file."""
    begin(nodes)
    (nodes.one.places["data"] / "table").write_text("wrong")
    (nodes.two.data / "table").write_text("right")
    nodes.one.ctl("verify", code=3)
    nodes.two.wait("knowing it", lambda status: "this replica differs" in status["why"])


@pytest.mark.parametrize("mishap", ["uncovered", "secondary dies", "primary dies"])
@rotates
def test_no_resync_overwrites_the_good_replica_and_the_way_out_keeps_it(mishap: str) -> None:
    with TwoNodes("dsp") as nodes:
        one, two = nodes.nodes
        dispute(nodes)
        if mishap == "uncovered":
            subprocess.run(["umount", str(two.places["data"])], check=True)
        else:
            victim = one if mishap == "primary dies" else two
            victim.kill()
            victim.ctl("start")
        if mishap == "primary dies":
            one.wait("warning", lambda status: "cannot know which replica is right" in status["why"])
            one.ctl("promote")
        status = one.wait("halted", lambda status: status["resync_halted"] and status["peer"]["consistent"] is not None)
        (one.places["data"] / "newer").write_text("only here")

        [problem] = mirror_problems(status | {"wanted": True})  # These tests run agents unsupervised.
        for said in ("no resync to the peer (10.93.0.2) begins by itself", "`farmctl mirror resync m`", "`replica at`"):
            assert said in problem["text"]
        assert "table" in {each["path"] for each in one.ctl("diff")["findings"]}
        assert (two.data / "table").read_text() == "right"

        (one.places["data"] / "table").write_text("right")
        one.ctl("resync", "--no-wait")
        equal(nodes, one)
        assert (two.data / "newer").read_text() == "only here"


LATE_RESYNC = """
import asyncio
from farmd.mirror.node.replication.resync import Resync

async def run(*arguments, run=Resync.run, **more):
    await asyncio.sleep(3)
    await run(*arguments, **more)

Resync.run = run
"""


@pytest.mark.parametrize("orders", [("swap",), ("demote", "promote")], ids=["swap", "demote"])
@rotates
def test_no_resync_after_a_planned_change_of_roles_overwrites_the_other_replica(
    tmp_path: Path, orders: tuple[str, ...]
) -> None:
    """A handover, as by a drain, is no choice of a replica. A program appends to the file before a resync could end."""
    with mutated(tmp_path, LATE_RESYNC), TwoNodes("dsw") as nodes:
        dispute(nodes)
        primary, other = (nodes.two, nodes.one) if "swap" in orders else nodes.nodes
        version = (other.data / "table").read_text()
        for order in orders:
            nodes.one.ctl(order)
        primary.wait("primary", lambda status: status["role"] == "primary")
        with (primary.data / "table").open("a") as file:
            file.write("!")
        status = primary.wait("through", lambda status: status["in_sync"] or status["resync_halted"])

        assert (other.data / "table").read_text() == version
        assert "`farmctl mirror resync m`" in status["why"]
        other.wait("pointing there", lambda status: "is primary and goes on without this replica" in status["why"])
        primary.ctl("resync", "--no-wait")
        equal(nodes, primary)


@pytest.mark.parametrize("rots", ["secondary", "primary"])
@rotates
def test_a_resync_mends_a_difference_that_only_the_disk_has(rots: str) -> None:
    number = 1 if rots == "primary" else 2
    with TwoNodes("dsd", disks={number: "128M"}) as nodes:
        bad, good = nodes.nodes if rots == "primary" else reversed(nodes.nodes)
        begin(nodes)
        write(nodes.one.data / "table", right := os.urandom(4096))
        with (nodes.base / f"disk{number}").open("r+b") as disk:
            disk.seek(disk.read().index(right))
            disk.write(b"rotten")
        assert (bad.data / "table").read_bytes() == right, "the page cache must still have the good version"
        nodes.one.ctl("verify", code=3)
        if rots == "primary":
            bad.ctl("swap")
            good.wait("halted", lambda status: status["role"] == "primary" and status["resync_halted"])
        good.ctl("resync", "--no-wait")
        good.wait("rid of the finding", lambda status: status["in_sync"] and not status["trouble"])
        good.ctl("verify")
        equal(nodes, good)
        assert (bad.data / "table").read_bytes() == right
