# SPDX-License-Identifier: Apache-2.0
"""Support for the mirror agents of older releases, which outlive an upgrade."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from farmd.base.errors import FarmError
from farmd.client import Client
from farmd.config.mirror.reader import FIRST_SOCKET
from farmd.findings.catalogue.roles import PEER_MAY_BE_PRIMARY, PEER_STAYS_PRIMARY
from farmd.mirror.connection.agent_calls import VerbOptions
from farmd.mirror.datapath.directories import is_running
from farmd.model.mirror.agent_status import AgentStatus
from farmd.model.mirror.arbiter import SECOND_PRIMARY

_STOP_S = 60.0


def check_by_status(status: AgentStatus, verb: str, options: VerbOptions) -> bool:
    """Stand in for `CheckVerb`, which an agent of release 7227c079 lacks. Nor does it refuse a second primary."""
    is_unguarded = verb == "promote" and status["arbiter"] == "operator" and not options.is_peer_off
    if is_unguarded and status["role"] != "primary":
        peer, name = status.get("peer", {}), f"node {3 - status['node']}"
        if not peer.get("connected") or peer.get("primary") is None:
            raise PEER_MAY_BE_PRIMARY.error(peer=name, accept=SECOND_PRIMARY)
        if peer["primary"] and status.get("split"):
            raise PEER_STAYS_PRIMARY.error(peer=name, accept=SECOND_PRIMARY)
    return bool(options.give_up) and status.get("newer") == "this"


class FirstAgent(Client):
    """The agent of release a8d736c1 for the mirror in `folder`, if there is one. No farmd has started it."""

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
