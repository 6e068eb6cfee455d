# SPDX-License-Identifier: Apache-2.0
"""Asks Syncthing how far this node's copy of an upload folder is."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from farmd.base.files.upload_names import COUNTING_FILE, is_composed_utf8
from farmd.files.upload_folders.records import AgentSettings, AgentState, CopyStatus, PeerIndex
from farmd.files.upload_folders.syncthing import TOO_LONG, Syncthing

SHOWN_NAMES = 5
_PAGE = 50
_NAME_CLASHES = (
    TOO_LONG,
    "file exists",
    "not a directory",
    "is a directory",
    "directory not empty",
    "directory has been deleted on a remote device",
    "encountered directory when trying to remove",
)
"""Syncthing's words for a change that the name keeps out: it is too long, or something else has it or lies below it.

A visitor can bring that about, and no waiting ends it.
"""
_IGNORE_FAILURE, _IGNORE_FAILURE_S = "loading ignores", 30.0
"""An upload has replaced the ignore file. The agent gets so long to put that back."""


class SyncProgress:
    """Follows one run of Syncthing."""

    def __init__(self, settings: AgentSettings, syncthing: Syncthing) -> None:
        self._devices = [peer.device for peer in settings.peers.values()]
        self._syncthing = syncthing
        self._lacking_since_s: dict[str, float] = {}
        self._backlog_since_s: float | None = None
        self._failures: dict[str, str] = {}
        self._ignores_worked_s: float | None = None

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
        if self._is_halted_by(folder.get("error", ""), status.at_s):
            return replace(status, state=AgentState.FAILED, cause=folder["error"])
        if not is_ready:
            return status
        failures = self._syncthing.failures() if folder["errors"] else {}
        is_trying = folder["needTotalItems"] and folder["state"] != "idle"  # Each try begins with an empty list.
        self._failures = self._failures | failures if is_trying else failures
        lacking_since_s, unavailable = self._examine_needs(folder["needTotalItems"], status.at_s)
        reasons = [f"{name}: {reason}" for name, reason in self._failures.items() if not _is_unsent(name, reason)]
        return replace(
            status,
            state=AgentState.RUNNING,
            sequence=folder["sequence"],
            peers=peers,
            files=folder["localFiles"],
            lacking=folder["needTotalItems"],
            lacking_since_s=lacking_since_s,
            unavailable=unavailable[:SHOWN_NAMES],
            failures=reasons[:SHOWN_NAMES],
        )

    def _is_halted_by(self, error: str, now_s: float) -> bool:
        """Return whether the folder's `error` is more than the doing of the agent, or than what that repairs."""
        if error.startswith(_IGNORE_FAILURE) and COUNTING_FILE not in error:
            return now_s - (self._ignores_worked_s or 0.0) > _IGNORE_FAILURE_S
        self._ignores_worked_s = now_s
        return bool(error) and COUNTING_FILE not in error

    def _examine_needs(self, count: int, now_s: float) -> tuple[float | None, list[str]]:
        """Return since when this node has lacked one of `count` needed files, and the names that no peer can send."""
        page = self._syncthing.get("db/need", perpage=_PAGE) if count else {}
        needs = [need for part in ("progress", "queued", "rest") for need in page.get(part) or ()]
        needs = [need for need in needs if not self._is_kept_out(need["name"])]
        since_s = {
            need["name"]: self._lacking_since_s.get(need["name"], self._backlog_since_s or now_s) for need in needs
        }
        self._lacking_since_s = since_s
        unavailable = [need["name"] for need in needs if since_s[need["name"]] < now_s and not self._can_get(need)]
        oldest_s = min((since_s[name] for name in since_s.keys() - unavailable), default=None)
        # Behind a full page there may be files that are as old as the backlog.
        self._backlog_since_s = (self._backlog_since_s or oldest_s) if count > _PAGE and oldest_s else None
        return oldest_s, unavailable

    def _is_kept_out(self, name: str) -> bool:
        return any(words in self._failures.get(name, "") for words in _NAME_CLASHES)

    def _can_get(self, need: Mapping[str, Any]) -> bool:
        """Return whether the needed file `need` has no content, or a connected peer has it."""
        if need["deleted"] or not need["size"] or need["type"] != "FILE_INFO_TYPE_FILE":
            return True
        return bool(self._syncthing.get("db/file", file=need["name"])["availability"])


def _is_unsent(name: str, reason: str) -> bool:
    """Return whether this failure is one that `unsent` reports. Syncthing has replaced the bytes that are no UTF-8."""
    is_unreachable = reason.startswith("scan: ") and reason.endswith(TOO_LONG)
    return is_unreachable or not is_composed_utf8(name) or reason.endswith("not in UTF8 encoding")
