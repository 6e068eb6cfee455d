# SPDX-License-Identifier: Apache-2.0
"""SELinux's mode, and the labels of files."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

_ENFORCE = Path("/sys/fs/selinux/enforce")
ENFORCING = "enforcing"


def mode() -> str:
    """Return SELinux's mode, `enforcing` or `permissive`; "" if SELinux is off."""
    with suppress(OSError):
        return ENFORCING if _ENFORCE.read_text().strip() == "1" else "permissive"
    return ""


def label_of(path: Path) -> str:
    """Return the SELinux label of `path`, such as `system_u:object_r:postgresql_db_t:s0`; "" if it has none."""
    with suppress(OSError, UnicodeError):
        return os.getxattr(path, "security.selinux").rstrip(b"\0").decode("ascii")
    return ""
