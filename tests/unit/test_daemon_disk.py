# SPDX-License-Identifier: Apache-2.0
"""What `status` says of the state folder's disk."""

from __future__ import annotations

import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from farmd.daemon.backend import disk_problems


@pytest.mark.parametrize(
    ("flags", "free_blocks", "words"),
    [(0, 1 << 20, []), (0, 0, ["full"]), (os.ST_RDONLY, 0, ["read-only"]), (os.ST_RDONLY, 1 << 20, ["read-only"])],
)
def test_a_read_only_folder_is_not_called_full(
    monkeypatch: pytest.MonkeyPatch, flags: int, free_blocks: int, words: list[str]
) -> None:
    monkeypatch.setattr(os, "statvfs", lambda _: SimpleNamespace(f_flag=flags, f_bavail=free_blocks, f_frsize=4096))
    texts = [one["text"] for one in disk_problems(Path("/state"))]
    assert [word for text in texts for word in ("full", "read-only") if word in text] == words
