# SPDX-License-Identifier: Apache-2.0
"""The one stand-in for a mirror's agent: the shipped manager, with mocks in place of the calls that reach a process."""

from pathlib import Path
from unittest.mock import AsyncMock, MagicMock

from farmd.daemon.mirrors.manager import Mirrors


class FakeAgent(Mirrors):
    """`command` records the commands that would go to the agent. `status` and `is_replaced` return what a test sets."""

    def __init__(self, folder=Path("/nonexistent")):
        super().__init__(folder, MagicMock(), MagicMock())
        for call in ("status", "command", "is_replaced", "ensure", "update", "keep_running", "drop"):
            setattr(self, call, AsyncMock())
