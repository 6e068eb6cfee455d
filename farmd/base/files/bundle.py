# SPDX-License-Identifier: Apache-2.0
"""Texts of several nodes in one compressed file."""

from __future__ import annotations

import io
import tarfile
import time
from collections.abc import Mapping


def bundle(folder: str, texts: Mapping[str, Mapping[str, str]]) -> bytes:
    """Return a `.tar.gz` archive with the file `folder/NODE/NAME` for each text in `texts[NODE][NAME]`."""
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w:gz") as archive:
        for node, files in texts.items():
            for name, text in files.items():
                data = text.encode(errors="replace")
                entry = tarfile.TarInfo(f"{folder}/{node}/{name}")
                entry.size, entry.mode, entry.mtime = len(data), 0o600, int(time.time())
                archive.addfile(entry, io.BytesIO(data))
    return packed.getvalue()
