# SPDX-License-Identifier: Apache-2.0
"""Asks Syncthing how far this node's copy of an upload folder is."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from farmd.uploads.names import COUNTING_FILE
from farmd.uploads.records import AgentSettings, AgentState, CopyStatus, PeerIndex
from farmd.uploads.syncthing import Syncthing

SHOWN_NAMES = 5
_PAGE = 50


class SyncProgress:
    """Follows one run of Syncthing."""

    def __init__(self, settings: AgentSettings, syncthing: Syncthing) -> None:
        self._devices = [peer.device for peer in settings.peers.values()]
        self._syncthing = syncthing
        self._lacking_since_s: dict[str, float] = {}
        self._backlog_since_s: float | None = None

    def read(self, status: CopyStatus) -> CopyStatus:
        """Return the agent's `status` with what Syncthing says now. Raises OSError if that does not answer."""
        is_ready = self._syncthing.is_ready  # Before its first scan has ended, its numbers say nothing.
        ask = self._syncthing.get
        # The peers' changes are read before the needs, which therefore cover them.
        connections = ask("system/connections")["connections"]
        peers = {}
        for device in self._devices:
            completion = ask("db/completion", device=device)
            is_connected = bool(connections.get(device, {}).get("connected"))
            is_complete = is_connected and not (completion["needItems"] or completion["needDeletes"])
            peers[device] = PeerIndex(completion["sequence"], is_complete and completion["sequence"] > 0, is_connected)
        folder = ask("db/status")
        if folder.get("error") and COUNTING_FILE not in folder["error"]:
            return replace(status, state=AgentState.FAILED, cause=folder["error"])
        if not is_ready:
            return status
        lacking_since_s, unavailable = self._examine_needs(folder["needTotalItems"], status.at_s)
        failures = (ask("folder/errors", perpage=SHOWN_NAMES)["errors"] or ()) if folder["errors"] else ()
        return replace(
            status,
            state=AgentState.RUNNING,
            sequence=folder["sequence"],
            peers=peers,
            files=folder["localFiles"],
            lacking=folder["needTotalItems"],
            lacking_since_s=lacking_since_s,
            unavailable=unavailable[:SHOWN_NAMES],
            failures=[f"{failure['path']}: {failure['error']}" for failure in failures],
        )

    def _examine_needs(self, count: int, now_s: float) -> tuple[float | None, list[str]]:
        """Return since when this node has lacked one of `count` needed files, and the names that no peer can send."""
        page = self._syncthing.get("db/need", perpage=_PAGE) if count else {}
        needs = [need for part in ("progress", "queued", "rest") for need in page.get(part) or ()]
        since_s = {
            need["name"]: self._lacking_since_s.get(need["name"], self._backlog_since_s or now_s) for need in needs
        }
        self._lacking_since_s = since_s
        unavailable = [need["name"] for need in needs if since_s[need["name"]] < now_s and not self._can_get(need)]
        oldest_s = min((since_s[name] for name in since_s.keys() - unavailable), default=None)
        # Behind a full page there may be files that are as old as the backlog.
        self._backlog_since_s = (self._backlog_since_s or oldest_s) if count > _PAGE and oldest_s else None
        return oldest_s, unavailable

    def _can_get(self, need: Mapping[str, Any]) -> bool:
        """Return whether the needed file `need` has no content, or a connected peer has it."""
        if need["deleted"] or not need["size"] or need["type"] != "FILE_INFO_TYPE_FILE":
            return True
        return bool(self._syncthing.get("db/file", file=need["name"])["availability"])
