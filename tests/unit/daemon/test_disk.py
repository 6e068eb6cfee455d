# SPDX-License-Identifier: Apache-2.0
"""What `status` says of the state folder's disk."""

from __future__ import annotations

import os
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from farmd.daemon.farm_backend import disk_findings
from tests.support.daemon.commands import backend_of, carried_out
from tests.unit import farms


@pytest.mark.parametrize(
    ("flags", "free_blocks", "words"),
    [(0, 1 << 20, []), (0, 0, ["full"]), (os.ST_RDONLY, 0, ["read-only"]), (os.ST_RDONLY, 1 << 20, ["read-only"])],
)
def test_a_read_only_folder_is_not_called_full(
    monkeypatch: pytest.MonkeyPatch, flags: int, free_blocks: int, words: list[str]
) -> None:
    monkeypatch.setattr(os, "statvfs", lambda _: SimpleNamespace(f_flag=flags, f_bavail=free_blocks, f_frsize=4096))
    texts = [one.text for one in disk_findings(Path("/state"))]
    assert [word for text in texts for word in ("full", "read-only") if word in text] == words


@pytest.mark.parametrize("free_blocks", [0, 1 << 20])
async def test_a_drain_says_that_a_full_disk_may_not_keep_it(monkeypatch: pytest.MonkeyPatch, free_blocks: int) -> None:
    monkeypatch.setattr(os, "statvfs", lambda _: SimpleNamespace(f_flag=0, f_bavail=free_blocks, f_frsize=4096))
    monkeypatch.setattr("farmd.daemon.runtime.engine_client.EngineClient.submit", AsyncMock())
    backend, _ = backend_of(farms.report(farms.view()), AsyncMock())
    text = (await carried_out(backend.drain("node2", force=True, reason=None)))["text"]
    assert text.startswith("node2 takes no new clients")
    assert ("a restart of all nodes may undo this command" in text) == (free_blocks == 0)
