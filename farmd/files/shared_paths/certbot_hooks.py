# SPDX-License-Identifier: Apache-2.0
"""Up to release 7227c079, certbot's renewal files call `farmctl certbot`, which is no command."""

from __future__ import annotations

import stat
from pathlib import Path

from farmd.base.files.durable import replace_file

_FORMER = b"farmctl certbot --hook "
_TODAY = b"farmctl cluster certbot --hook "
"""Release 7227c079 knows this, too."""


def migrate_hooks(folder: Path) -> bool:
    """Rewrite the hooks in certbot's directory `folder`, and return whether a file has changed. Raises OSError."""
    has_changed = False
    for file in folder.glob("renewal/*.conf"):
        status = file.lstat()
        if not stat.S_ISREG(status.st_mode):
            continue
        text = file.read_bytes()
        if _FORMER in text:
            replace_file(file, text.replace(_FORMER, _TODAY), mode=stat.S_IMODE(status.st_mode), group=status.st_gid)
            has_changed = True
    return has_changed
