# SPDX-License-Identifier: Apache-2.0
"""The settings and the status of an upload folder's agent, and the report that nodes exchange."""

from __future__ import annotations

import hashlib
import json
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path

from farmd.base.files.upload_names import NameFault
from farmd.base.net.codec import to_json

HOMES = Path("/var/lib/farm-uploads")
"""Has a folder for each agent. farmd's own state is hidden from the unit."""
STATUS_FOLDER = Path("/run/farm-uploads")
LEAST_FREE_PERCENT = 1
"""Syncthing takes no file that would leave less of the disk free."""


def unit_of(ident: str) -> str:
    """Return the systemd unit of the upload folder with the short name `ident`."""
    return f"farm-uploads@{ident}.service"


@dataclass(frozen=True, slots=True)
class FolderOwner:
    """The user and group of a folder, by name or else by number, and its permissions."""

    user: str
    group: str
    mode: int


@dataclass(frozen=True, slots=True)
class PeerDevice:
    """The Syncthing of another node."""

    address: str
    device: str
    """Syncthing's device ID: the checksum of that node's certificate."""


@dataclass(frozen=True, slots=True)
class AgentSettings:
    """The settings of one agent. With other settings, another agent starts."""

    path: str
    home: str
    status_file: str
    share: str
    """Syncthing's ID of the folder. Each cluster has other ones."""
    address: str
    port: int
    peers: dict[str, PeerDevice] = field(default_factory=dict)
    """By node."""
    user: str = ""
    """The user who must own the folder; "": whoever does."""
    make_as: FolderOwner | None = None
    """The owner on the other nodes, for a folder that this node has never had."""
    stamp: str = ""
    """Differs after an upgrade of farmd."""

    def text(self) -> str:
        """Serialize the settings as JSON."""
        return json.dumps(to_json(self), indent=1, sort_keys=True)

    @property
    def digest(self) -> str:
        """A checksum by which farmd sees whether a running agent has these settings."""
        return hashlib.sha256(self.text().encode()).hexdigest()[:16]


class AgentState(StrEnum):
    """An agent's state: starting, running, or the reason why it cannot run Syncthing."""

    STARTING = "starting"
    RUNNING = "running"
    NO_PROGRAM = "no-program"
    MISSING = "missing"
    UNMOUNTED = "unmounted"
    DATABASE = "database"
    FAILED = "failed"

    @property
    def is_halted(self) -> bool:
        """Whether something keeps Syncthing from working on the folder."""
        return self not in (AgentState.STARTING, AgentState.RUNNING)


class Halted(Exception):
    """Syncthing must not run now. `cause` names a file or a mount point, or is a sentence for `FAILED`."""

    def __init__(self, state: AgentState, cause: str = "") -> None:
        super().__init__(f"{state} {cause}".strip())
        self.state = state
        self.cause = cause


@dataclass(frozen=True, slots=True)
class PeerIndex:
    """How far this node's Syncthing and that of a peer know each other's changes."""

    sequence: int
    """The number of the peer's last change that this node has heard of."""
    is_complete: bool
    """The peer lacks nothing that this node knows of."""
    is_connected: bool


@dataclass(frozen=True, slots=True)
class MissingFiles:
    """The uploads that the cluster has, and that have gone from this node's disk."""

    count: int
    files: int
    """All that the cluster has."""
    places: list[str] = field(default_factory=list)
    """The directories that had most of them."""
    deleted_before: int = 0
    """So many more were deleted on all nodes in the hour before."""


@dataclass(frozen=True, slots=True)
class CopyStatus:
    """The status of this node's copy, which the agent writes each second. Times are those of CLOCK_BOOTTIME."""

    settings: str
    at_s: float
    state: AgentState
    cause: str = ""
    device: str = ""
    """This node's device ID. A folder that begins anew gets another."""
    owner: FolderOwner | None = None
    kept_in: str = ""
    sequence: int = 0
    """The number of this node's last change."""
    peers: dict[str, PeerIndex] = field(default_factory=dict)
    """By device ID."""
    files: int = 0
    lacking: int = 0
    lacking_since_s: float | None = None
    """Since when this node has lacked something that a connected peer has, and that no name keeps out."""
    unavailable: list[str] = field(default_factory=list)
    """Some of the lacking files that no connected peer has."""
    failures: list[str] = field(default_factory=list)
    """Some of the files that Syncthing cannot read or write, each with the reason."""
    unsent: dict[str, NameFault] = field(default_factory=dict)
    """Some of the files and directories that stay on this node because of their names."""
    unsent_count: int = 0
    long_open: list[str] = field(default_factory=list)
    """Some of the files that a program has had open for writing for minutes."""
    conflicts: int = 0
    conflict_names: list[str] = field(default_factory=list)
    free_bytes: int = 0
    disk_bytes: int = 0
    is_unwatched: bool = False
    """The kernel gives no inotify watches."""
    held: MissingFiles | None = None
    """The deletion that waits for a person."""


@dataclass(frozen=True, slots=True)
class CopyReport:
    """A node's report to the other nodes on its copy of an upload folder."""

    state: AgentState
    age_s: float = 0.0
    is_current: bool = False
    device: str = ""
    sequence: int = 0
    complete_devices: list[str] = field(default_factory=list)
    """The devices that lack nothing, as far as the node knows."""
    owner: FolderOwner | None = None
