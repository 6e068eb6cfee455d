# SPDX-License-Identifier: Apache-2.0
"""Whose error the primary names when a resync fails on both nodes."""

from __future__ import annotations

import asyncio
from pathlib import Path
from unittest.mock import AsyncMock, MagicMock

import pytest

from farmd.base.errors import FarmError
from farmd.config.mirror.reader import Directory, MirrorConfig
from farmd.mirror.node.replication.resync import Resync

CONFIG = MirrorConfig("m", "ab" * 16, 1, (Directory("/srv/db"),), "192.0.2.1:7800", "192.0.2.2:7800")


@pytest.mark.parametrize(("failed_on_source", "subject"), [(True, "/srv/db"), (False, "the peer")])
def test_the_peer_is_blamed_only_for_its_own_error(tmp_path: Path, failed_on_source: bool, subject: str) -> None:
    async def story() -> None:
        resync = Resync(CONFIG, None, tmp_path / "receiver", -1, MagicMock(), AsyncMock())
        async with resync._expecting_answer(1):
            resync._on_answer({"token": 1, "error": "it has ended", "failed_on_source": failed_on_source})
            raise FarmError("/srv/db", "it cannot be synced", "Fix that")

    with pytest.raises(FarmError) as raised:
        asyncio.run(story())
    assert raised.value.subject == subject
