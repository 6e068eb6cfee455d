# SPDX-License-Identifier: Apache-2.0
"""A server is restored from a snapshot of its disk, which holds both its replica and the mirror's folder."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from farmd.mirror.node.marking import read_marks
from farmd.mirror.protocol.record import decode_slots
from farmd.model.mirror.arbiter import decode_register
from farmd.registers.files import FolderStore
from tests.mirror.support.disks import write
from tests.mirror.support.nodes import MirrorNode, TwoNodes, begin, equal, mutated
from tests.mirror.support.releases import TODAY, Node, built_tree, in_sync, python
from tests.mirror.support.writing import until

pytestmark = [pytest.mark.root, pytest.mark.lab]
rotates = pytest.mark.rotates(2, group="variants")

DISKS = {1: "128M", 2: "128M"}
ROWS = b"committed" * 1000


def _snapshot(node: MirrorNode) -> Path:
    """As a hypervisor takes it while the server runs."""
    assert node.disk is not None
    snapshot = node.disk.image.with_suffix(".snapshot")
    subprocess.run(["fsfreeze", "--freeze", node.home], check=True)
    try:
        subprocess.run(["cp", "--sparse=always", node.disk.image, snapshot], check=True)
    finally:
        subprocess.run(["fsfreeze", "--unfreeze", node.home], check=True)
    return snapshot


def _restore(node: MirrorNode, snapshot: Path) -> None:
    assert node.disk is not None
    node.lose_power()
    snapshot.replace(node.disk.image)
    node.power_on()
    node.start()


def _tally(node: MirrorNode) -> int:
    found = decode_slots((node.state / "m/record").read_bytes())
    assert found is not None
    return found[0].tally


def _begin(nodes: TwoNodes) -> None:
    begin(nodes)
    nodes.one.wait_for_empty_log()


def _restore_a_primary(nodes: TwoNodes) -> None:
    """Node 2 has a file that node 1 has lost. Nobody is primary."""
    _begin(nodes)
    snapshot = _snapshot(nodes.one)
    write(nodes.one.data / "table", ROWS)
    nodes.one.ctl("demote")
    _restore(nodes.one, snapshot)


@rotates
def test_a_restored_secondary_gets_what_the_log_has_forgotten(tmp_path: Path) -> None:
    often = "from farmd.mirror.activitylog import log_manager\nlog_manager.CHECKPOINT_S = 2"
    with mutated(tmp_path, often), TwoNodes("rss", disks=DISKS) as nodes:
        one, two = nodes.nodes
        _begin(nodes)
        snapshot = _snapshot(two)
        write(one.data / "table", ROWS)
        one.wait_for_empty_log()
        _restore(two, snapshot)
        two.wait_in_sync()
        assert any("restored" in event["text"] for event in one.wait_in_sync()["events"])
        one.kill()
        two.ctl("promote")
        assert (two.data / "table").read_bytes() == ROWS


@rotates
def test_a_secondary_that_only_lost_power_is_resynced_from_the_log() -> None:
    with TwoNodes("rsp", disks=DISKS) as nodes:
        one, two = nodes.nodes
        _begin(nodes)
        assert _tally(one) == _tally(two) > 0
        write(one.data / "table", ROWS)
        two.lose_power()
        two.power_on()
        two.start()
        equal(nodes, one)
        assert one.status()["last_resync"]["plan"] == "log"


@pytest.mark.parametrize("arbiter", [None, "operator"])
@rotates
def test_a_restored_primary_is_not_promoted_beside_the_newer_replica(arbiter: str | None) -> None:
    with TwoNodes("rsr", disks=DISKS, arbiter=arbiter) as nodes:
        one, two = nodes.nodes
        _restore_a_primary(nodes)
        assert one.wait("aware of it", lambda status: "restored" in status["why"])["newer"] == "peer"
        assert "restored to an earlier moment" in one.refused("promote")
        two.ctl("promote")
        equal(nodes, two)
        assert (one.data / "table").read_bytes() == ROWS


@rotates
def test_a_restored_primary_that_was_promoted_alone_does_not_overwrite_the_newer_replica() -> None:
    with TwoNodes("rsa", disks=DISKS) as nodes:
        one, two = nodes.nodes
        _restore_a_primary(nodes)
        one.wait("aware of it", lambda status: "restored" in status["why"])
        two.ctl("stop")
        one.wait("alone", lambda status: not status["peer"]["connected"])
        assert "restored to an earlier moment" in one.refused("promote")
        one.ctl("stop")  # After a new start it has not met its peer.
        one.start()
        one.ctl("promote", "--accept", "stale")
        two.start()
        for node in nodes.nodes:
            assert not node.wait("split", lambda status: status["split"])["in_sync"]
        assert (two.data / "table").read_bytes() == ROWS

        two.ctl("resync", "--give-up")  # The administrator wants to go back to the snapshot.
        equal(nodes, one)
        assert not (two.data / "table").exists()


@pytest.mark.parametrize("arbiter", [None, "operator"])
@rotates
def test_a_primary_that_is_restored_before_any_checkpoint_is_known_by_its_mark(arbiter: str | None) -> None:
    with TwoNodes("rsm", disks=DISKS, arbiter=arbiter) as nodes:
        one, two = nodes.nodes
        _begin(nodes)
        snapshot, tally = _snapshot(one), _tally(one)
        mark = read_marks(one.state / "m").own
        write(one.data / "table", ROWS)
        until("the standby has a later mark", lambda: read_marks(two.state / "m").seen > mark)
        assert _tally(two) == tally
        one.lose_power()
        two.lose_power()
        snapshot.replace(one.disk.image)
        one.power_on()
        one.start()
        two.power_on()
        two.start()

        one.wait("aware of it", lambda status: status["newer"] == "peer")
        assert "restored to an earlier moment" in one.refused("promote")
        two.ctl("promote")
        equal(nodes, two)
        assert (one.data / "table").read_bytes() == ROWS


@rotates
def test_a_peer_without_marks_is_not_taken_for_restored_and_takes_over_from_a_register_with_marks(tmp_path_factory):
    folder = tmp_path_factory.mktemp("m")  # A socket's path must be short.
    new, old = Node(folder / "1", TODAY), Node(folder / "2", built_tree("7227c079"))
    subprocess.run(
        **python(TODAY, "farmd.interfaces.cli", "mirror", "keygen", "db", "--out", folder / "keys"), check=True
    )
    try:
        identity = ()
        for number, node, peer in ((1, new, old), (2, old, new)):
            keys = folder / f"keys/node-{number}"
            places = ("--number", number, "--listen", node.address, "--peer", peer.address, "--keys", keys)
            made = node.do("create", "--directory", node.data, *places, f"--arbiter=file:{folder}/register", *identity)
            identity = ("--id", made["mirror"])
            node.do("start")
        new.do("promote", "--accept", "first", "--yes")
        new.wait(in_sync)
        write(new.data / "table", ROWS)
        mirror = bytes.fromhex(made["mirror"])
        until("marks are noted", lambda: decode_register(mirror, FolderStore(folder).read("register").data).holder_mark)

        for primary, standby in ((new, old), (old, new), (new, old)):
            primary.do("swap")
            assert standby.wait(lambda status: status["role"] == "primary" and in_sync(status))["newer"] == "neither"
            assert (standby.data / "table").read_bytes() == ROWS
            write(standby.data / "table", ROWS)

        new.do("stop")  # The second node is upgraded last, as standby.
        new.do("start")
        old.wait(in_sync)
        old.do("swap")
        new.wait(lambda status: status["role"] == "primary" and in_sync(status))
        old.do("stop")
        old.tree = TODAY
        old.do("start")
        old.wait(in_sync)
        assert new.wait(in_sync)["last_resync"]["plan"] == "log"
    finally:
        for node in (new, old):
            node.run("stop", "--force")
            node.run("remove", "--force")
