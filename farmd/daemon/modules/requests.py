# SPDX-License-Identifier: Apache-2.0
"""The bodies of the requests about modules, from people, scripts and other nodes."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from farmd.base.net.codec import SPARSE


@dataclass(frozen=True, slots=True)
class CommandBody:
    """A stop or restart with a `cause` counts as a failure. `accept` names a loss."""

    cause: str = ""
    accept: Annotated[str, SPARSE] = ""
    force: Annotated[bool, SPARSE] = False


@dataclass(frozen=True, slots=True)
class RollBody:
    """A rolling operation changes a `module`, a shared `path` or `paths`, or the `whole_node`. `what` is its name."""

    what: str
    module: str = ""
    path: str = ""
    paths: list[str] | None = None
    whole_node: bool = False


@dataclass(frozen=True, slots=True)
class StageBody:
    """A `RollStage`. The node `keeps` the clients of some groups, and `cuts` the connections that are left."""

    stage: str
    turn: str = ""
    keeps: list[str] | None = None
    cuts: bool = False
    share_percent: int = 0
    """A canary's part of all clients."""


@dataclass(frozen=True, slots=True)
class ScriptBody:
    """A file in the module's `bin`. `dry_run`: only refuse what cannot be run."""

    module: str
    script: str
    arguments: list[str] | None = None
    dry_run: bool = False


@dataclass(frozen=True, slots=True)
class DirectoriesBody:
    """One directory on each line."""

    directories: str = ""


@dataclass(frozen=True, slots=True)
class OwnerNamesBody:
    """One name on each line."""

    users: str = ""
    groups: str = ""
