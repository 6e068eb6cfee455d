# SPDX-License-Identifier: Apache-2.0
"""A receiver that a peer took over can put anything into its folder. The agent works there outside of any cage."""

from __future__ import annotations

import os
import stat
import subprocess
import time
import zlib
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from farmd.config.mirror.reader import Directory, MirrorConfig
from farmd.files.copying.checksum import Options, Reads
from farmd.mirror.datapath.replica_state import UNTRUSTED
from farmd.mirror.node.local.disk import RECEIVER_FOLDER
from farmd.mirror.node.local.journal import NodeJournal
from farmd.mirror.node.local.snapshot import ReplicaSnapshot
from farmd.mirror.protocol import record
from farmd.mirror.protocol.record import MirrorRecord, encode_slot
from farmd.model.cluster.nodes import NodeId
from tests.checksum.rig import disk, run

pytestmark = pytest.mark.root

CONFIG = MirrorConfig("m", "ab" * 16, 1, (Directory("/srv/db"),), "192.0.2.1:7800", "192.0.2.2:7800")
RECORD = MirrorRecord(bytes(16), NodeId(1), consistent=True)
SLOT = encode_slot(RECORD, 0)


@pytest.fixture(name="folder")
def _folder(tmp_path: Path) -> Path:
    (tmp_path / RECEIVER_FOLDER).mkdir()
    return tmp_path


@pytest.fixture(name="raw_disk")
def _raw_disk(tmp_path: Path) -> Iterator[Path]:
    """A block device that holds zeros."""
    image = tmp_path / "raw"
    image.write_bytes(bytes(1 << 16))
    device = subprocess.check_output(["losetup", "--find", "--show", image], text=True).strip()
    try:
        yield Path(device)
    finally:
        subprocess.run(["losetup", "--detach", device], check=True)


def test_a_link_in_the_place_of_the_mark_is_a_mark_and_is_not_followed(folder: Path) -> None:
    journal, victim = NodeJournal(folder, bytes(16)), folder / "nologin"
    (folder / UNTRUSTED).symlink_to(victim)

    journal.distrust()

    assert (victim.exists(), journal.is_untrusted) == (False, True)
    journal.clear()
    assert (victim.exists(), journal.is_untrusted) == (False, False)


def test_a_link_where_the_mark_is_prepared_is_not_followed(folder: Path) -> None:
    victim = folder / "nologin"
    (folder / f"{UNTRUSTED}.new").symlink_to(victim)

    NodeJournal(folder, bytes(16)).distrust()

    assert not victim.exists()


def _link(path: Path, raw_disk: Path) -> None:
    (path.parent.parent / "outside").write_bytes(SLOT)
    path.symlink_to("../outside")


def _device(path: Path, raw_disk: Path) -> None:
    with raw_disk.open("r+b") as file:
        file.write(SLOT)
    os.mknod(path, stat.S_IFBLK | 0o600, raw_disk.stat().st_rdev)


def _huge(path: Path, raw_disk: Path) -> None:
    path.touch()
    os.truncate(path, 1 << 40)


def _forged(path: Path, raw_disk: Path) -> None:
    """Its checksum is right, but it ends after its head."""
    magic, version, _, *rest = record._HEAD.unpack_from(SLOT)
    head = record._HEAD.pack(magic, version, 0, *rest)
    path.write_bytes(head + record._CRC.pack(zlib.crc32(head)))


PLANTED: dict[str, Callable[[Path, Path], object]] = {
    "link": _link,
    "link to nothing": lambda path, _: path.symlink_to("nothing"),
    "device": _device,
    "huge": _huge,
    "nonsense": lambda path, _: path.write_text("nonsense"),
    "forged": _forged,
    "fifo": lambda path, _: os.mkfifo(path),
}


@pytest.mark.parametrize("what", PLANTED)
def test_only_a_regular_file_with_a_record_says_that_the_replica_is_untouched(
    folder: Path, raw_disk: Path, what: str
) -> None:
    snapshot = ReplicaSnapshot(folder, CONFIG)
    snapshot.before.write_bytes(SLOT)
    assert snapshot.record_if_unchanged == RECORD
    snapshot.before.unlink()
    PLANTED[what](snapshot.before, raw_disk)

    assert [snapshot.record_if_unchanged] == [None]
    snapshot.remove_old_record()
    assert list((folder / RECEIVER_FOLDER).iterdir()) == []


@pytest.fixture(name="mount")
def _mount(tmp_path: Path) -> Iterator[Path]:
    """A file system for which the checksum engine keeps memos, with a source and a target."""
    with disk(tmp_path, 16) as mount:
        for name in ("source", "target"):
            (mount / name).mkdir()
        (mount / "source/file").write_text("text")
        yield mount


def test_devices_and_fifos_in_the_place_of_memos_are_replaced_and_not_opened(mount: Path, raw_disk: Path) -> None:
    for name in ("memo.source.key", "memo.source.partial"):
        os.mknod(mount / name, stat.S_IFBLK | 0o600, raw_disk.stat().st_rdev)
    os.mkfifo(mount / "memo.target")

    run(mount / "source", mount / "target", memo=mount / "memo")

    assert not any(raw_disk.read_bytes())
    assert {stat.S_IFMT(path.lstat().st_mode) for path in mount.glob("memo*")} == {stat.S_IFREG}


def test_a_huge_memo_is_not_loaded(mount: Path) -> None:
    source, target = mount / "source", mount / "target"
    time.sleep(0.1)  # A memo names only files that are older than the clock's grain.
    run(source, target, memo=mount / "memo")
    os.truncate(mount / "memo.source", (1 << 30) + 1)

    assert run(source, target, Options(target, reads=Reads.QUICK), mount / "memo").progress.bytes_hashed > 0
