# SPDX-License-Identifier: Apache-2.0
"""Which node and which disk are blamed when a resync fails."""

from __future__ import annotations

import errno
import os
from pathlib import Path
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

from farmd.base.findings.catalogue.agent import PEER_FAILED
from farmd.base.findings.catalogue.resync import PASS_FAILED
from farmd.config.mirror.reader import Directory, MirrorConfig
from farmd.mirror.node import status
from farmd.mirror.node.local.worker_calls import PassEnded
from farmd.mirror.node.peer_messages import TargetEnded
from farmd.mirror.node.replication.resync import Resync
from farmd.mirror.node.replication.secondary import SecondarySide
from tests.raising import raises_variant

CONFIG = MirrorConfig("m", "ab" * 16, 1, (Directory("/srv/db"),), "192.0.2.1:7800", "192.0.2.2:7800")


@pytest.mark.parametrize(("failed_on_source", "kind"), [(True, PASS_FAILED), (False, PEER_FAILED)])
async def test_the_peer_is_blamed_only_for_its_own_error(tmp_path: Path, failed_on_source: bool, kind) -> None:
    async def story() -> None:
        resync = Resync(CONFIG, None, tmp_path / "receiver", -1, MagicMock(), AsyncMock())
        async with resync._expecting_answer(1):
            resync._on_answer(
                TargetEnded(PassEnded(1, error="the peer: it has ended", failed_on_source=failed_on_source))
            )
            raise PASS_FAILED.error(path="/srv/db", cause="it has ended", remedy="Fix that")

    with raises_variant(kind, cause="it has ended"):
        await story()


@pytest.mark.parametrize("code", [errno.EIO, errno.ENOMEM, errno.EUCLEAN, errno.ECONNRESET])
def test_the_target_blames_its_disk_but_not_for_a_lost_connection(code: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """A primary whose resync fails sends the administrator to the target's status, which must name the bad disk."""
    monkeypatch.setattr(status, "_peer_may_serve", lambda _: True)
    agent = Mock()
    SecondarySide._distrust_if_failed(agent.secondary, PassEnded(1, error=str(OSError(code, os.strerror(code)))))
    assert (os.strerror(code) in str(status._failed_resync(agent))) == (code != errno.ECONNRESET)
    assert agent.secondary._journal.distrust.called == (code == errno.EIO)
