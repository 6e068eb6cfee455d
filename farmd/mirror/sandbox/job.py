# SPDX-License-Identifier: Apache-2.0
"""What a sandbox is asked to run, and what it answers."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Annotated

from farmd.base.net.codec import FLAT, WireName
from farmd.config.module.values import ModuleCheck
from farmd.mirror.connection.agent_calls import TrialRequest
from farmd.model.migrations import Rehearsal, RehearsalOrder
from farmd.model.network.rules import Protocol

STOP_PIPE = "trial-stop"
"""A named pipe in the mirror's folder. A byte in it ends the drill."""

BACKUP_RESULT = "backup-result"
"""A file in the mirror's folder, with the `BackupOutcome`. It is written at once, as the drill may yet be stopped."""

CheckedPath = tuple[str, int, int]
"""A path, and the device and inode number of what it must lead to. A user may rename a folder on that path."""


@dataclass(frozen=True, slots=True)
class SandboxUnit:
    """A unit of this server, with its dependencies on the sandbox's other units."""

    files: tuple[str, ...]
    """Its unit file, then its drop-ins."""
    dependencies: Mapping[str, tuple[str, ...]]
    """By setting, such as `Requires`."""


@dataclass(frozen=True, slots=True)
class SandboxApplication:
    """An application that systemd starts, and how its clients reach it."""

    services: tuple[str, ...]
    """Keys of `units`, in the order of their start."""
    units: Mapping[str, SandboxUnit]
    ports: tuple[tuple[Protocol, str, int], ...] = ()
    checks: tuple[ModuleCheck, ...] = ()
    reached: Mapping[str, str] = field(default_factory=dict)
    """For each VIP, the address at which this node serves it."""
    doubt: str = ""
    """What the application has at a real start, but not in the sandbox."""
    is_self_contained: bool = False
    """It is known to start without a network."""
    owner: str = ""
    """The user who gets all files in the clones; "" if they keep their owners."""


@dataclass(frozen=True, slots=True)
class BackupJob:
    """A shell command that gets the clones before the application changes them."""

    command: str
    timeout_s: float
    shared_paths: tuple[str, ...] = ()
    """More arguments of the command, as far as these folders exist."""


@dataclass(frozen=True, slots=True)
class BackupOutcome:
    """How a backup went."""

    state_s: float
    """The moment, in seconds since 1970, whose data the clones have."""
    seconds: float
    failure: str = ""


@dataclass(frozen=True, slots=True)
class DrillProgram:
    """The program that tries the containers or the guest of `module` in place of the sandbox: see `on_node`."""

    python_module: str
    module: str


@dataclass(frozen=True, slots=True)
class SandboxJob:
    """One drill. With an `application`, the request's script only queries that; without, it also starts it."""

    request: Annotated[TrialRequest, FLAT]
    application: SandboxApplication | None = None
    clones: Mapping[str, CheckedPath] = field(default_factory=dict)
    """For each replicated directory, where its clone is: a folder, or the loop device of an image."""
    backup: BackupJob | None = None
    is_drill: bool = True
    """False: the clones are made only for the backup."""
    program: DrillProgram | None = None
    rehearsal: RehearsalOrder | None = None
    """Takes the place of the script. The application, if any, is then the database's server."""


@dataclass(frozen=True, slots=True)
class TrialOutcome:
    """The outcome of a drill: whether the application has served."""

    good: bool
    message: Annotated[str, WireName("said")]
    """Its answer, or its own words on why it failed."""
    seconds: float = 0.0
    doubt: str = ""
    """Why the failure may be due to the sandbox."""
    paths: tuple[str, ...] = ()
    """The files that `message` names."""
    paused_ms: int = 0
    """How long the primary's writes have waited for the clone."""
    rehearsal: Rehearsal | None = None
