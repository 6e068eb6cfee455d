# SPDX-License-Identifier: Apache-2.0
"""What the daemon offers to the code that it runs. That code never imports the daemon itself."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from enum import StrEnum
from pathlib import Path
from typing import Any, Protocol

from farmd.config.farm.values import FarmConfig, ServerConfig
from farmd.daemon.runtime.controller import Controller
from farmd.daemon.runtime.events import EventLog
from farmd.host.launch import Launcher


class Ending(StrEnum):
    """Why a daemon ended."""

    STOPPED = "stopped"
    LEFT = "left"
    RELOAD = "reload"


class DaemonContext(Protocol):
    """The server that a controller runs on."""

    server: ServerConfig
    launcher: Launcher
    """Starts what outlives this process."""
    events: EventLog
    controllers: list[Controller]
    running_operations: Callable[[], Collection[str]]
    """Returns the idents of the planned operations that run."""

    def add(self, controller: Controller) -> None:
        """Register `controller`, so that the daemon runs it, shows it in `status`, and serves its routes."""

    def emit(self, kind: str, text: str, data: Mapping[str, Any] | None = None) -> None:
        """Record an event, for the log and the API."""

    def notify(self, kind: str, data: Mapping[str, Any]) -> None:
        """Pass an event on to the controllers, without recording it."""


class DaemonLifetime(DaemonContext, Protocol):
    """The daemon's context plus the means to reload and restart it. Only the API and the wiring get these."""

    left: FarmConfig | None
    joins_again: bool
    is_applied: bool

    async def reload_edit(self) -> str:
        """Reload the configuration files that were edited on this node, and return any warnings as text."""

    def edits_aside(self) -> list[Path]:
        """Return the edited configuration files that farmd has moved into its own folder, where a
        reload ignores them.
        """

    async def restarts_soon(self) -> bool:
        """Return whether a reload is under way, so that farmd is about to restart."""

    def start_again(self) -> None:
        """End this daemon soon, and replace it with a new one."""
