# SPDX-License-Identifier: Apache-2.0
"""Fixtures that give each file of tests an ext4 of its own, in memory.

Mirrors and the checksum engine sync whole file systems. On the machine's own they would wait for all that other tests
have written, and a standby that waits for two seconds is given up.
"""

from __future__ import annotations

import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

# The ext4 hides the tmpfs that has its image. With `discard`, a deleted file gives its memory back.
# The fixed `hash_seed` lists names in the same order in each run, so that a failure can be repeated.
_MOUNT = """
mount -t tmpfs -o size=8G scratch "$0"
mkfs.ext4 -q -b 4096 -E lazy_journal_init=1,hash_seed=11111111-1111-1111-1111-111111111111 "$0/image" 8G >/dev/null
mount -o loop,discard,noinit_itable "$0/image" "$0"
chmod 1777 "$0"
"""


@pytest.fixture(scope="module", autouse=True)
def scratch(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Its mount point, where temporary files go meanwhile."""
    tmp_path_factory.getbasetemp()  # That folder outlives this one.
    point = tempfile.mkdtemp(prefix="", dir="/var/tmp")
    try:
        subprocess.run(["sh", "-ec", _MOUNT, point], check=True)
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("TMPDIR", point)
            patch.setattr(tempfile, "tempdir", point)
            yield Path(point)
    finally:
        subprocess.run(["sh", "-c", 'umount -l "$0"; umount -l "$0"; rmdir "$0"', point], check=True)


@pytest.fixture
def tmp_path(scratch: Path) -> Iterator[Path]:
    """As pytest's own, but on that ext4."""
    folder = Path(tempfile.mkdtemp(dir=scratch))
    yield folder
    subprocess.run(["rm", "-rf", "--one-file-system", folder], capture_output=True, check=False)
