# SPDX-License-Identifier: Apache-2.0
"""Disks that have no room in less usual ways: for an fallocate, for inodes, for attributes, for a node's own files."""

from __future__ import annotations

import asyncio
import os
import subprocess
from contextlib import suppress
from pathlib import Path

import pytest

from farmd.mirror.node.arbitration.arbiters import OperatorArbiter
from farmd.model.cluster.nodes import NodeId
from farmd.model.cluster.view import NO_BALLOT
from farmd.model.mirror.arbiter import Claim, ClaimReason
from farmd.model.mirror.generation import BLANK, Generation
from farmd.registers.voter import VoterAsk
from farmd.registers.voter_disk import ALONE, VoterDisk
from tests.mirror.support.disks import write
from tests.mirror.support.nodes import TwoNodes, begin, equal
from tests.mirror.support.power import Disk
from tests.mirror.support.sharing import Btrfs, Xfs, run

pytestmark = [pytest.mark.root, pytest.mark.lab]
rotates = pytest.mark.rotates(3, group="variants")

DISKS = {1: "320M", 2: "320M"}


@pytest.mark.parametrize("options", [(), ("--zero-range", "--keep-size")], ids=["longer", "zeroed"])
@rotates
def test_an_fallocate_that_finds_no_room_leaves_both_replicas_equal(options: tuple[str, ...]) -> None:
    with TwoNodes("nfa", disks=DISKS) as nodes:
        one, _ = begin(nodes)
        write(one.data / "table", b"x" * 100_000)
        command = ["fallocate", *options, "--length", "1G", str(one.data / "table")]
        assert "No space left" in subprocess.run(command, capture_output=True, text=True, check=False).stderr
        equal(nodes, one)
        assert one.status()["generation"].startswith("1-"), "the peer was not dropped"


class FewInodes(Disk):
    def make(self) -> None:
        self.point.mkdir()
        run("truncate", "-s", self._size, self.image)
        run("mkfs.ext4", "-q", "-b", "4096", "-N", "300", self.image)
        self.mount()


@rotates
def test_a_secondary_without_inodes_keeps_its_whole_replica() -> None:
    with TwoNodes("nin", disks={2: "128M"}, disk=FewInodes, peer_timeout_s=2.0) as nodes:
        one, two = begin(nodes)
        for number in range(400):
            write(one.data / str(number), b"x")
        one.wait("careful", lambda status: "disk of the peer (10.93.0.2) is full" in status["why"])
        assert two.status()["consistent"]
        two.wait("naming it", lambda status: "is full, so this replica is not brought" in status["trouble"])


@rotates
def test_an_ordered_resync_ends_if_the_peer_has_no_room_and_the_next_order_forgets_that() -> None:
    with TwoNodes("nrs", disks={2: "64M"}) as nodes:
        one, two = begin(nodes)
        two.ctl("stop")
        write(one.data / "large", os.urandom(50 << 20))
        two.start()
        said = one.ctl("resync", code=3)["stderr"]
        assert "the other node's disk has no room" in said
        trouble = one.status()["trouble"]
        assert f"{two.places['data']}: " in trouble
        assert "/proc/" not in trouble
        assert "this disk is full: make room here" in two.wait("full", lambda status: status["full"])["why"]
        assert "mirror.no-primary" not in [event["type"] for event in two.api().events().data["events"]]

        two.ctl("stop")
        (one.data / "large").unlink()
        one.ctl("resync", "--no-wait")
        status = one.status()
        assert "No space left" not in status["trouble"]
        assert not status["resync_lacks_room"]
        two.start()  # Its own folder is on the full disk, too.
        equal(nodes, one)
        for node in nodes.nodes:  # The primary hears of the room with the secondary's next report.
            node.wait("well", lambda status: not status["trouble"])


@rotates
def test_a_file_that_the_other_file_system_cannot_hold_is_named() -> None:
    """XFS takes 64 KiB in an attribute, ext4 one block."""

    def disk(image: Path, point: Path, size: str) -> Disk:
        return (Xfs if image.name == "disk1" else Disk)(image, point, size)

    with TwoNodes("nxa", disks=DISKS, disk=disk, peer_timeout_s=2.0) as nodes:
        one, _ = begin(nodes)
        write(one.data / "odd", b"x")
        os.setxattr(one.data / "odd", "user.large", bytes(20_000))
        one.wait("naming it", lambda status: "'odd'" in status["trouble"])
        (one.data / "odd").unlink()
        equal(nodes, one)


@rotates
def test_times_for_which_the_stream_has_no_room_are_equal_on_both_nodes() -> None:
    """Btrfs holds any time. Windows programs set the year 1601."""
    with TwoNodes("nti", disks=DISKS, disk=Btrfs) as nodes:
        begin(nodes)
        for second in (-11_644_473_600, 2**40):
            write(nodes.one.data / str(second), b"x")
            os.utime(nodes.one.data / str(second), (second, second))
        write(nodes.one.data / "last", b"x")
        equal(nodes, nodes.one)


@rotates
def test_a_node_follows_although_its_own_folder_is_full() -> None:
    """Its replica is on another disk, which has room."""
    nodes = TwoNodes("nfo")
    one, two = nodes.nodes
    one.state.mkdir(parents=True)
    run("mount", "-t", "tmpfs", "-o", "size=40m", "state", one.state)
    try:
        with nodes:
            begin(nodes)
            with pytest.raises(OSError, match="No space left"):
                (one.state / "ballast").write_bytes(bytes(40 << 20))
            one.ctl("swap")
            write(two.data / "after", b"committed")
            equal(nodes, two)
    finally:
        run("umount", "-l", one.state)
        run("rm", "-rf", "--one-file-system", nodes.base)


@rotates
def test_with_full_folders_the_operators_primary_goes_on_alone_and_its_peer_is_promoted() -> None:
    nodes = TwoNodes("nop", arbiter="operator")
    one, two = nodes.nodes
    try:
        for node in nodes.nodes:
            node.state.mkdir(parents=True)
            run("mount", "-t", "tmpfs", "-o", "size=40m", "state", node.state)
        with nodes:
            begin(nodes)
            for node in nodes.nodes:
                _fill(node.state)
            two.ctl("stop")
            write(one.data / "alone", b"committed")
            two.start()
            equal(nodes, one)
            _fill(two.state)
            one.kill()
            two.ctl("promote", "--accept", "second-primary")
            assert (two.data / "alone").read_bytes() == b"committed"
    finally:
        for node in nodes.nodes:
            run("umount", "-l", node.state)
        run("rm", "-rf", "--one-file-system", nodes.base)


def _fill(folder: Path) -> None:
    with (folder / "ballast").open("ab", buffering=0) as ballast:
        for step in (1 << 20, 4096, 4096):
            with suppress(OSError):
                while True:
                    ballast.write(bytes(step))
            os.fsync(ballast.fileno())


@pytest.mark.parametrize("kind", [Disk, Xfs, Btrfs])
def test_registers_are_written_on_a_full_disk_and_outlast_its_power(tmp_path: Path, kind: type[Disk]) -> None:
    mirror, me, disk = bytes(16), NodeId(1), kind(tmp_path / "image", tmp_path / "disk", "320M")
    disk.make()
    try:
        operator, voter = OperatorArbiter(disk.point / "register", mirror, me), VoterDisk(disk.point / "voter", ALONE)
        ballots = [NO_BALLOT._replace(counter=counter) for counter in range(1, 21)]
        voter.answer(VoterAsk(mirror.hex(), ALONE, ballots[0]))
        _fill(disk.point)
        for epoch, ballot in enumerate(ballots, 1):
            claim = Claim(BLANK, Generation(epoch, 7), ClaimReason.ALONE, forced=True)
            assert asyncio.run(operator.claim(claim, requested=False)).granted
            assert voter.answer(VoterAsk(mirror.hex(), ALONE, ballot, b"%d" % epoch)).granted
        disk.lose()
        disk.mount()
        assert asyncio.run(operator.read()).generation.epoch == 20
        assert voter.answer(VoterAsk(mirror.hex())).cell.value == b"20"
    finally:
        disk.unmount()


@rotates
def test_a_node_whose_own_files_are_on_a_full_btrfs_is_promoted() -> None:
    """Btrfs needs new room to overwrite a file, unless it is told otherwise while the file is empty."""
    with TwoNodes("nbt", disks={2: "320M"}, disk=Btrfs) as nodes:
        one, two = begin(nodes)
        write(one.data / "before", b"committed")
        _fill(two.home)
        one.kill()
        two.ctl("promote")
        assert (two.data / "before").read_bytes() == b"committed"


@rotates
def test_a_file_that_has_too_many_attributes_already_is_named_with_the_way_out() -> None:
    with TwoNodes("rxa", disks={1: "320M", 2: "320M"}, disk=Xfs) as nodes:
        one, two = nodes.nodes
        (one.data / "odd").touch()
        with (one.data / "odd").open() as beneath_the_mount:
            begin(nodes)
            two.ctl("stop")
            for number in range(300):
                os.setxattr(beneath_the_mount.fileno(), f"user.{number:0245}", b"1")
        (one.data / "odd").chmod(0o600)
        two.start()
        one.wait("naming it", lambda status: "odd. It has too many extended attributes" in status["trouble"])
        (one.data / "odd").unlink()
        equal(nodes, one)
