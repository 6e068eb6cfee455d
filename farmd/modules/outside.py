# SPDX-License-Identifier: Apache-2.0
"""What a module's supervisor needs of the daemon."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol

from farmd.checks.sharing import SharedCommands
from farmd.config.module.values import OtherModule


class EmitAbout(Protocol):
    """Records an event about a module: its name, a type, a text, and more data."""

    def __call__(self, name: str, kind: str, text: str, **more: object) -> None:
        """Never raises."""


class EmitWithCause(Protocol):
    """Records an event: its type, a text, and what stands after "because"."""

    def __call__(self, kind: str, text: str, cause: str = "", more: Mapping[str, object] | None = None) -> None:
        """`more`: plain JSON values for the event's data. Never raises."""


class GiveClients(Protocol):
    """Gives the module's clients to this node, or away from it, with the reason."""

    def __call__(self, serves: bool, reason: str, *, is_commanded: bool) -> None:
        """`is_commanded`: no failure and no bad check is the reason. Never raises."""


@dataclass(frozen=True, slots=True)
class DaemonCalls:
    """What a supervisor needs of the daemon."""

    emit: EmitWithCause
    note: Callable[[str, str], None]
    """Remembers a detail, type and text, for the story of a failover that may follow."""
    serve: GiveClients
    module_state: Callable[[str], OtherModule]
    reached: Callable[[str], str]
    """See `CheckContext`."""
    socket: Path
    """The socket of the local API, for the module's scripts."""
    node: str = ""
    """This node's name."""
    commands: SharedCommands = field(default_factory=SharedCommands)
