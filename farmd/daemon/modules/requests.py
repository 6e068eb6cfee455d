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
class ChecksBody:
    """Failing checks are repeated for `within_ms`. Without `modules`: those that serve shared files."""

    within_ms: int = 0
    modules: list[str] | None = None


@dataclass(frozen=True, slots=True)
class RollBody:
    """A rolling operation changes a `module`, or a shared `path` or `paths`. `what` names it for people."""

    what: str
    module: str = ""
    path: str = ""
    paths: list[str] | None = None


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
class ResourceBody:
    """A script sets the state of a resource."""

    resource: str = ""
    state: str = ""


@dataclass(frozen=True, slots=True)
class MessageBody:
    """A script records an event."""

    severity: str = "info"
    text: str = ""


@dataclass(frozen=True, slots=True)
class PlanBody:
    """A person's choices for a new module. An empty field means: use what is found on this server."""

    vip: str = ""
    service: str = ""
    ports: str = ""
    with_: str = ""
    directories: str = ""
    image: str = ""


@dataclass(frozen=True, slots=True)
class DirectoriesBody:
    """One directory on each line."""

    directories: str = ""


@dataclass(frozen=True, slots=True)
class ChangePlanBody:
    """A change of a module's mirror. The first four have one directory or pattern on each line."""

    add: str = ""
    drop: str = ""
    exclude: str = ""
    include: str = ""
    image: str = ""
    with_: str = ""


@dataclass(frozen=True, slots=True)
class OwnerNamesBody:
    """One name on each line."""

    users: str = ""
    groups: str = ""
