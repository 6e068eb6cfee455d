# SPDX-License-Identifier: Apache-2.0
"""The callbacks through which a module's supervisor uses the daemon."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol

from farmd.config.module.values import OtherModule
from farmd.modules.checks.sharing import SharedCommands


class EmitAbout(Protocol):
    """Records an event about a module: its name, a type, a text, and more data."""

    def __call__(self, name: str, kind: str, text: str, **more: object) -> None:
        """Record an event of type `kind` about the module `name`, with `more` as its data. Never raises."""


class EmitWithCause(Protocol):
    """Records an event: its type, a text, and what stands after "because"."""

    def __call__(self, kind: str, text: str, cause: str = "", more: Mapping[str, object] | None = None) -> None:
        """Record an event of type `kind` with the sentence `text`. Never raises.

        `cause` is the part of `text` that gives the reason. `more` holds plain JSON values for the event's data.
        """


class GiveClients(Protocol):
    """Lets this node have the module's clients, or moves them off it, and gives the reason."""

    def __call__(self, serves: bool, reason: str, *, is_commanded: bool) -> None:
        """Set whether this node `serves` the module's clients, with the `reason` in words. Never raises.

        `is_commanded` says that the reason is neither a failure nor a failing check.
        """


@dataclass(frozen=True, slots=True)
class DaemonCalls:
    """The callbacks and settings that a module's supervisor needs from the daemon."""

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
    refuse_start: Callable[[], None] = lambda: None
    """Raises FarmError if the application must not start on this node now."""
