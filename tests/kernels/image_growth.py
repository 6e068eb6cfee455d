# SPDX-License-Identifier: Apache-2.0
"""An image grows while it is mounted. That takes CAP_SYS_RESOURCE, which root lacks in many containers.

So `make kernels` runs this in its guest.
"""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from farmd.config.mirror.reader import IMAGE_FILE
from farmd.mirror.datapath.guard_mounts import close_replicas
from farmd.mirror.datapath.image import Image
from farmd.mirror.datapath.kernel_mounts import unmount_fuse
from farmd.mirror.datapath.packing import pack
from tests.mirror.support.pair import Pair

pytestmark = pytest.mark.root

MB = 1 << 20


@pytest.fixture
def image(tmp_path: Path) -> Iterator[Image]:
    """An image for the directory `data`. Its mount point is below /run, where an agent would make and remove it."""
    (directory := tmp_path / "data").mkdir()
    image = Image(directory, tmp_path)
    for place in (*reversed(image.point.parents[:2]), image.point):
        place.mkdir(mode=0o700, exist_ok=True)
    yield image
    unmount_fuse(image.point)
    close_replicas(tmp_path)
    assert not image.point.parent.exists()


def test_an_image_grows_under_an_open_file_and_the_standby_has_all_of_it(tmp_path: Path, image: Image) -> None:
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    directory = tmp_path / "data"
    with Pair(tmp_path, mount_point=str(image.point)) as pair:
        pair.primary.do("unmount")
        pack(pair.backing, 24 * MB, tmp_path)
        shutil.copy(pair.backing / IMAGE_FILE, pair.copy)
        pair.start()
        pair.join()
        image.mount()
        try:
            (directory / "lost+found").mkdir()  # Else e2fsck repairs that.
            os.truncate(image.point / IMAGE_FILE, 100 * MB)  # A crash came between the file's growth and the ext4's.
            with (directory / "table").open("wb", buffering=0) as table:
                table.write(b"before")
                for size_mb in (100, 300, 300):
                    image.grow(size_mb * MB)
                    assert shutil.disk_usage(directory).total > 0.85 * size_mb * MB
                table.write(bytes(30 * MB) + b"after")
                os.fsync(table.fileno())
            shutil.copy(pair.copy / IMAGE_FILE, tmp_path / "at-failover")
        finally:
            image.drop()

    assert (tmp_path / "at-failover").stat().st_size == 300 * MB
    # Only the journal may mend it. A repair would also count the superblock's totals, which a mounted ext4 lets lag.
    subprocess.run(["e2fsck", "-p", "-E", "journal_only", tmp_path / "at-failover"], check=True)
    subprocess.run(["e2fsck", "-fn", tmp_path / "at-failover"], check=True)
    found = subprocess.run(["debugfs", "-R", "cat table", tmp_path / "at-failover"], check=True, capture_output=True)
    assert found.stdout == b"before" + bytes(30 * MB) + b"after"
