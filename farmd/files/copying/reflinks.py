# SPDX-License-Identifier: Apache-2.0
"""Finds out whether files can share their blocks, as on XFS and Btrfs."""

from __future__ import annotations

import fcntl
from pathlib import Path

FICLONE = 0x40049409


def mkdir_and_test_sharing(place: Path) -> bool:
    """Make the folder `place`, and return whether files in it can share blocks. It must lie in a `private_folder`."""
    place.mkdir(mode=0o700)
    original, clone = place / "1", place / "2"
    original.write_bytes(bytes(4096))
    try:
        with original.open("rb") as source, clone.open("wb") as target:
            fcntl.ioctl(target, FICLONE, source.fileno())
        return True
    except OSError:
        return False
    finally:
        original.unlink()
        clone.unlink(missing_ok=True)
