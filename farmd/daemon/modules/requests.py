# SPDX-License-Identifier: Apache-2.0
"""The bodies of the requests about modules, from people, scripts and other nodes."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from farmd.base.net.codec import SPARSE


@dataclass(frozen=True, slots=True)
class CommandBody:
    """A command for a module. A stop or restart with a `cause` counts as a failure. `force` is for a promotion."""

    cause: str = ""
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
    """A request to enter a `RollStage`. The node `keeps` the clients of some groups, and `cuts` what is left."""

    stage: str
    turn: str = ""
    keeps: list[str] | None = None
    cuts: bool = False
    share_percent: int = 0
    """A canary's part of all clients."""


@dataclass(frozen=True, slots=True)
class ScriptBody:
    """A request to run a `script` in the module's `bin`. With `dry_run`, only check that it can be run."""

    module: str
    script: str
    arguments: list[str] | None = None
    dry_run: bool = False


@dataclass(frozen=True, slots=True)
class DirectoriesBody:
    """A list of directories, one on each line."""

    directories: str = ""


@dataclass(frozen=True, slots=True)
class OwnerNamesBody:
    """The names of users and groups, one on each line."""

    users: str = ""
    groups: str = ""
