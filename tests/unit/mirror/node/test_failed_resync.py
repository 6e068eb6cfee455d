# SPDX-License-Identifier: Apache-2.0
"""A primary whose resync fails sends the administrator to the target's status. That status must name the bad disk."""

from __future__ import annotations

import errno
import os
from unittest.mock import Mock

import pytest

from farmd.mirror.node import status
from farmd.mirror.node.replication.secondary import SecondarySide


@pytest.mark.parametrize("code", [errno.EIO, errno.ENOMEM, errno.EUCLEAN, errno.ECONNRESET])
def test_the_target_blames_its_disk_but_not_for_a_lost_connection(code: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(status, "_peer_may_serve", lambda _: True)
    agent = Mock()
    SecondarySide._distrust_if_failed(agent.secondary, {"error": str(OSError(code, os.strerror(code)))})
    assert (os.strerror(code) in str(status._failed_resync(agent))) == (code != errno.ECONNRESET)
    assert agent.secondary._journal.distrust.called == (code == errno.EIO)
