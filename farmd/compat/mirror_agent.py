# SPDX-License-Identifier: Apache-2.0
"""Notices and stops an agent of release a8d736c1, which no farmd has started. It speaks HTTP on its own socket."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from farmd.base.errors import FarmError
from farmd.client import Client
from farmd.config.mirror.reader import FIRST_SOCKET
from farmd.mirror.datapath.directories import is_running

_STOP_S = 60.0


class FirstAgent(Client):
    """The agent of release a8d736c1 for the mirror in `folder`, if there is one."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder / FIRST_SOCKET, _STOP_S)
        self.why = (
            "an agent of farmd's first release still runs it. "
            f"On both servers, run `farmctl mirror stop {folder.name}`, then `farmctl mirror start {folder.name}`"
        )

    def runs(self) -> bool:
        """Return whether the old agent is running. A killed agent leaves its socket behind, but not its lock."""
        with suppress(OSError, FarmError):
            return self.path.exists() and is_running(self.path.parent)
        return False

    def stop(self, *, force: bool) -> Mapping[str, Any]:
        """Ask the old agent to stop, and return its answer. A primary resigns first. Raises FarmError.

        With `force` it stops even while programs use the mirrored directory.
        """
        return dict(self._call("POST", "/v1/mirror/stop", "Operation", {"force": force}).data)
