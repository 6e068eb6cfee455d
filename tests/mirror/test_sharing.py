# SPDX-License-Identifier: Apache-2.0
"""Mirrors on file systems whose files can share blocks: XFS, and Btrfs with its subvolumes and `chattr +C`."""

from __future__ import annotations

import mmap
import os
import signal
import struct
import subprocess
import sys
from collections.abc import Iterator
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import Any

import pytest

from farmd.base.errors import Refused
from farmd.base.files.handles import scoped
from farmd.base.findings.catalogue.resync import UNDO_LOG_UNUSABLE
from farmd.config.mirror.reader import Directory, MirrorConfig, save
from farmd.host import datafolders
from farmd.mirror.datapath import directory_identity
from farmd.mirror.datapath.directories import refuse_subvolumes
from farmd.mirror.node.local.clone import DirectoryClone
from tests.mirror.support.disks import write
from tests.mirror.support.nodes import MirrorNode, TwoNodes, begin, equal, fail_over
from tests.mirror.support.power import Disk
from tests.mirror.support.sharing import (
    DISKS,
    Btrfs,
    Xfs,
    cut_a_resync,
    rot,
    run,
)
from tests.mirror.support.writing import until

pytestmark = [pytest.mark.root, pytest.mark.lab]
rotates = pytest.mark.rotates(5, group="variants")


class Subvolume(Btrfs):
    """A Btrfs as databases have it: `data` is a subvolume, and its files are overwritten in place."""

    def make(self) -> None:
        super().make()
        run("btrfs", "subvolume", "create", self.point / "data")
        run("chattr", "+C", self.point / "data")


@pytest.fixture(name="btrfs")
def _btrfs(tmp_path: Path) -> Iterator[Path]:
    disk = Subvolume(tmp_path / "image", tmp_path / "disk", "512M")
    try:
        disk.make()
        yield disk.point
    finally:
        disk.unmount()


def fill(folder: Path) -> None:
    """Take all room of the disk that `folder` is on."""
    with (folder / "ballast").open("wb", buffering=0) as ballast:
        for step in (1 << 20, 1 << 16):
            with suppress(OSError):
                while True:
                    os.posix_fallocate(ballast.fileno(), os.fstat(ballast.fileno()).st_size, step)


def waits_for_undo_log(status: dict[str, Any]) -> bool:
    return UNDO_LOG_UNUSABLE.code in [finding["code"] for finding in status["findings"]]


def snapshot_events(node: MirrorNode) -> list[str]:
    return [event["text"] for event in node.api().mirror("m").data["events"] if event["type"] == "mirror.snapshot-lost"]


@pytest.mark.parametrize(
    ("disk", "gives_up"), [(Disk, False), (Xfs, False), (Xfs, True), (Btrfs, False), (Subvolume, False)]
)
@pytest.mark.rotates(1)
def test_the_last_consistent_state_is_there_until_a_resync_has_ended(disk: type[Disk], gives_up: bool) -> None:
    with TwoNodes("elw", disks=DISKS, disk=disk, rate_bytes_s=1_000_000, slowdown=0) as nodes:
        two = nodes.two
        files = cut_a_resync(nodes, gives_up=gives_up)
        assert "half-synced" in two.refused("promote")
        two.ctl("promote", "--accept", "stale")
        assert {path.name: path.read_bytes() for path in two.data.iterdir()} == files


@pytest.mark.parametrize("harm", ["rm -r $0/*", "rm -r $0", "printf x | dd of=$0/undo-log conv=notrunc"])
@rotates
def test_a_damaged_snapshot_is_neither_promised_nor_taken_back(harm: str) -> None:
    with TwoNodes("eds", disks=DISKS, disk=Btrfs, rate_bytes_s=1_000_000, slowdown=0) as nodes:
        two = nodes.two
        cut_a_resync(nodes)
        mixture = {path.name: path.read_bytes() for path in two.data.iterdir()}

        run("sh", "-c", harm, two.home / ".data.farmd-snapshot/farmd-files")

        status = two.wait("without a snapshot", lambda status: not status["has_snapshot"])
        assert "is kept" not in status["why"]
        assert ".data.farmd-snapshot" in status["why"]
        assert len(snapshot_events(two)) >= 1
        assert "--accept inconsistent" in two.refused("promote", "--accept", "stale")
        assert {path.name: path.read_bytes() for path in two.data.iterdir()} == mixture


@rotates
def test_a_replica_is_taken_back_on_a_full_disk() -> None:
    with TwoNodes("efd", disks=DISKS, rate_bytes_s=1_000_000, slowdown=0) as nodes:
        files = cut_a_resync(nodes)
        fill(nodes.two.home)
        nodes.two.ctl("promote", "--accept", "stale")
        assert {path.name: path.read_bytes() for path in nodes.two.data.iterdir()} == files


@pytest.mark.parametrize("disk", [Xfs, Btrfs])
@rotates
def test_a_snapshot_that_takes_the_room_of_a_resync_is_given_up_only_by_a_person(disk: type[Disk]) -> None:
    with TwoNodes("egu", disks=DISKS, disk=disk) as nodes:
        one, two = begin(nodes)
        for number in range(6):
            write(one.data / f"table{number}", os.urandom(44 << 20))
        two.ctl("stop")
        one.wait("alone", lambda status: status["gate"] == "alone")
        for number in range(6):
            write(one.data / f"table{number}", os.urandom(44 << 20))
        two.ctl("start")
        two.wait("waiting", lambda status: status["role"] == "target" and waits_for_undo_log(status))
        assert snapshot_events(two) == []
        two.ctl("resync", "--give-up")
        until("it is given up", lambda: any("was given up" in text for text in snapshot_events(two)))
        equal(nodes)


@rotates
def test_a_resync_for_which_no_snapshot_can_be_made_waits_and_says_why() -> None:
    with TwoNodes("ens", disks=DISKS, disk=Btrfs, rate_bytes_s=1_000_000, slowdown=0) as nodes:
        one, two = begin(nodes)
        write(one.data / "table", old := os.urandom(8 << 20))
        two.ctl("stop")
        one.wait("alone", lambda status: status["gate"] == "alone")
        write(one.data / "table", os.urandom(8 << 20))
        (two.home / ".data.farmd-snapshot/somebody else's").mkdir(parents=True)
        two.ctl("start")
        two.wait("told why", lambda status: "Move it away" in status["snapshot_trouble"])
        assert waits_for_undo_log(two.status())
        assert (two.backing / "table").read_bytes() == old
        (two.home / ".data.farmd-snapshot").rename(two.home / "moved")
        equal(nodes)


@pytest.mark.parametrize("obeys", [True, False])
@rotates
def test_a_bad_block_on_the_primary_sends_people_to_the_other_node(obeys: bool) -> None:
    """Btrfs answers EIO for a block with a wrong checksum."""
    with TwoNodes("ebb", disks=DISKS, disk=Btrfs) as nodes:
        one, two = begin(nodes)
        right = os.urandom(1 << 20)
        write(one.data / "table", right)
        run("sync", "-f", one.home)
        assert one.disk is not None
        with one.disk.image.open("r+b") as image, mmap.mmap(image.fileno(), 0) as blocks:
            at = blocks.find(right[8192:8256])
            blocks[at : at + 6] = b"rotten"
            blocks.flush()
        with scoped(os.open(one.backing / "table", os.O_RDONLY)) as fd:
            os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
            with pytest.raises(OSError, match="Input/output"):
                os.pread(fd, 4096, 8192)

        said = one.ctl("verify", code=3)["stderr"]

        assert "0 files differ, 1 could not be compared" in said
        assert "`farmctl switchover m`" in said
        verdicts = [event["text"] for event in one.status()["events"] if event["type"] == "mirror.verified"]
        assert verdicts == ["1 name could not be compared; of the others, 0 differences"]
        if obeys:
            one.ctl("swap")
            two.wait("leading", lambda status: status["role"] == "primary")
            two.ctl("resync", "--no-wait")
            two.wait("rid of the finding", lambda status: status["in_sync"] and not status["trouble"])
            equal(nodes, two)
            return

        error = one.ctl("resync", code=3)["stderr"].partition("resync of m")[2]
        assert "the first is table" in error
        assert "Do not remove them" in error
        assert "promote the peer (10.93.0.2) with --accept" in error
        two.wait("whole again", lambda status: status["consistent"])
        one.ctl("stop")
        two.wait("alone", lambda status: not status["peer"]["connected"])
        two.ctl("promote", "--accept", "stale")
        assert (two.data / "table").read_bytes() == right


@pytest.mark.parametrize("disk", [Btrfs, Subvolume])
@rotates
def test_a_mirror_on_btrfs_fails_over_and_comes_back_from_its_log(disk: type[Disk]) -> None:
    with TwoNodes("ebt", disks=DISKS, disk=disk) as nodes:
        one, two = begin(nodes)
        (one.data / "folder").mkdir()
        write(one.data / "folder/table", os.urandom(32 << 20))
        write(one.data / "gone", b"soon")
        os.link(one.data / "gone", one.data / "folder/link")
        (one.data / "symlink").symlink_to("folder")
        os.setxattr(one.data / "folder", "user.kind", b"tables")
        equal(nodes, one)
        one.ctl("swap")
        two.wait("primary", lambda status: status["role"] == "primary" and status["in_sync"])
        write(two.data / "last", b"acknowledged")

        fail_over(two, one)
        assert (one.data / "last").read_bytes() == b"acknowledged"
        with (one.data / "folder/table").open("r+b") as table:
            os.pwrite(table.fileno(), b"a row", 20 << 20)
        (one.data / "gone").unlink()
        (one.data / "last").rename(one.data / "folder/renamed")
        two.ctl("start")
        resync = one.wait_in_sync()["last_resync"]
        assert resync["plan"] == "log"
        equal(nodes, one)


@rotates
def test_a_full_btrfs_is_told_and_its_replica_stays_whole() -> None:
    """Btrfs counts the room that it keeps for names as free."""
    with TwoNodes("ebf", disks=DISKS, disk=Btrfs) as nodes:
        begin(nodes)
        fill(nodes.two.home)
        assert nodes.two.wait("full", lambda status: status["full"])["consistent"]
        (nodes.two.home / "ballast").unlink()
        nodes.two.wait("with room", lambda status: not status["full"])
        equal(nodes)


def test_a_mirror_does_not_begin_with_a_subvolume_below_its_directory(btrfs: Path) -> None:
    """Programs could not use it, and the first replica would mix its hard links up with others."""
    data, folder = btrfs / "data", btrfs / "mirrors/m"
    for each in (data / "tables", data / "mounted", folder):
        each.mkdir(parents=True)
    run("btrfs", "subvolume", "create", data / "tables/inner")
    run("mount", "-t", "tmpfs", "other", data / "mounted")
    config = MirrorConfig("m", "ab" * 16, 1, (Directory(str(data)),), "192.0.2.1:7800", "192.0.2.2:7800")
    save(folder, config)

    started = subprocess.run(
        [sys.executable, "-m", "farmd.mirror.node", folder], capture_output=True, text=True, check=False, timeout=60
    )

    assert f"{data}/tables/inner: it is a subvolume" in started.stderr
    (data / "tables/inner").rename(btrfs / "elsewhere")
    refuse_subvolumes(config)


@pytest.mark.parametrize("beside", ["+C", "-C"])
def test_the_clone_of_a_subvolume_shares_the_blocks_of_both_kinds_of_files(btrfs: Path, beside: str) -> None:
    data = btrfs / "data"
    run("chattr", beside, btrfs)
    (data / "folder").mkdir(mode=0o750)
    write(data / "folder/in place", os.urandom(1 << 20))
    run("chattr", "-C", data)
    write(data / "copied on write", os.urandom(1 << 20))
    os.link(data / "folder/in place", data / "link")
    os.link(data / "copied on write", data / "folder/link")

    clone = DirectoryClone(data, btrfs / "clone")
    clone.copy_changes()

    assert (clone.shares, clone.needs_bytes) == (True, 0)
    for name in ("folder/in place", "copied on write"):
        assert (clone.place / name).read_bytes() == (data / name).read_bytes()


@pytest.mark.parametrize("size", [0, 5000, 1 << 16])
def test_a_file_that_shrinks_between_two_rounds_shrinks_in_the_clone(btrfs: Path, size: int) -> None:
    table = btrfs / "data/table"
    write(table, os.urandom(1 << 20))
    clone = DirectoryClone(table.parent, btrfs / "clone")
    clone.copy_changes()

    os.truncate(table, size)
    clone.copy_changes()

    assert (clone.place / "table").read_bytes() == table.read_bytes()


def test_a_subvolume_is_no_mount_point_for_a_module(btrfs: Path) -> None:
    folders = [str(btrfs), str(btrfs / "data")]
    assert datafolders.make(folders) == [(folders[0], True), (folders[1], False)]


def test_an_old_snapshot_in_the_place_of_the_directory_is_not_taken_for_the_replica(btrfs: Path) -> None:
    """It has the same inode number and time of birth, and lacks what was acknowledged since."""

    def start(*, holds_replica: bool) -> None:
        with scoped(os.open(btrfs / "data", os.O_RDONLY)) as fd:
            directory_identity.check(btrfs, {"data": fd}, holds_replica=holds_replica)

    start(holds_replica=False)
    run("btrfs", "subvolume", "snapshot", btrfs / "data", btrfs / "old")
    start(holds_replica=True)
    (btrfs / "data").rename(btrfs / "new")
    (btrfs / "old").rename(btrfs / "data")
    with pytest.raises(Refused, match="not the directory that this node's replica was in"):
        start(holds_replica=True)


@pytest.mark.parametrize("access", ["read", "write"])
@rotates
def test_a_bad_block_of_the_primary_is_an_error_and_the_other_node_takes_over(access: str) -> None:
    """The kernel reads up to the bad block. FUSE would take that short answer for the end of the file."""
    with TwoNodes("ebb", disks=DISKS, disk=Btrfs) as nodes:
        one, two = begin(nodes)
        data = os.urandom(1 << 20)
        write(one.data / "table", data)
        rot(one, "table", data[8192 + 100 : 8192 + 132])
        with suppress(OSError), scoped(os.open(one.data / "table", os.O_RDWR)) as fd:
            if access == "read":
                assert os.pread(fd, len(data), 0) == data[:8192]
                assert os.pread(fd, 4096, 8192) == b"an error"
            else:
                os.pwrite(fd, data[8200:8201], 8200)
        two.wait("primary", lambda status: status["role"] == "primary")
        assert (two.data / "table").read_bytes() == data


@rotates
def test_a_promotion_does_not_count_on_a_spare_process_that_has_died() -> None:
    with TwoNodes("esp") as nodes:
        one, two = begin(nodes)
        one.ctl("demote")
        agent, *children = two.pids()
        for pid in children:
            os.kill(pid, signal.SIGKILL)
        until("the agent has noticed", lambda: not set(children) & set(two.pids()))
        two.ctl("promote")
        assert two.pids()[0] == agent


def test_another_ext4_that_was_made_in_the_same_second_does_not_pass_for_the_replica(tmp_path: Path) -> None:
    for number in (1, 2):
        point, image = tmp_path / f"disk{number}", tmp_path / f"image{number}"
        point.mkdir()
        run("env", "E2FSPROGS_FAKE_TIME=1700000000", "mkfs.ext4", "-q", "-I", "256", image, "16M")
        run("mount", "-o", "loop", image, point)
        try:
            with (
                scoped(os.open(point, os.O_RDONLY)) as fd,
                pytest.raises(Refused, match="not the directory") if number == 2 else nullcontext(),
            ):
                directory_identity.check(tmp_path, {"data": fd}, holds_replica=number == 2)
        finally:
            run("umount", point)


@rotates
def test_a_resync_from_the_log_that_meets_a_bad_block_names_the_file_and_is_not_repeated() -> None:
    with TwoNodes("ebl", disks=DISKS, disk=Btrfs) as nodes:
        one, two = begin(nodes)
        two.ctl("stop")
        one.wait("alone", lambda status: status["gate"] == "alone")
        data = os.urandom(1 << 20)
        write(one.data / "table", data)
        rot(one, "table", data[8192:8256])
        two.ctl("start")
        one.wait("failed", lambda status: "the first is table" in status["trouble"])
        one.wait("leaving the other replica alone", lambda status: "begins by itself" in status["why"])


@rotates
def test_acls_reach_an_xfs_from_another_file_system() -> None:
    """XFS lists each ACL under a second name, which the other replica lacks. Removing that name would remove the
    ACL."""
    name, nobody = "system.posix_acl_access", 0xFFFFFFFF
    entries = [(1, 6, nobody), (2, 4, 99), (4, 0, nobody), (16, 4, nobody), (32, 0, nobody)]
    acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHI", *entry) for entry in entries)
    with TwoNodes("sac", disks={2: "512M"}, disk=Xfs) as nodes:
        one, two = nodes.nodes
        (one.data / "file").touch()
        os.setxattr(one.data / "file", name, acl)
        begin(nodes)
        assert os.getxattr(two.data / "file", name) == acl
        assert one.ctl("verify")["equal"]
        two.kill()
        one.wait("alone", lambda status: status["gate"] == "alone")
        write(one.data / "file", b"alone")
        two.start()
        assert one.wait_in_sync()["last_resync"]["plan"] == "log"
        assert os.getxattr(two.data / "file", name) == acl


@rotates
def test_a_half_synced_replica_that_was_given_up_still_gets_its_snapshot_back() -> None:
    with TwoNodes("elg", disks=DISKS, disk=Xfs, rate_bytes_s=1_000_000, slowdown=0) as nodes:
        two = nodes.two
        files = cut_a_resync(nodes)
        two.ctl("resync", "--give-up")
        assert "--accept stale" in two.refused("promote", "--accept", "first", "--yes")
        two.ctl("promote", "--accept", "stale")
        assert {path.name: path.read_bytes() for path in two.data.iterdir()} == files
