# SPDX-License-Identifier: Apache-2.0
"""The values that a restore's steps exchange with the node that has the data."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, TypedDict


class RestoreTask(StrEnum):
    """One piece of a restore's work on the node with the data. Each may be repeated after an interruption."""

    FETCH = "fetch"
    """Run the module's restore command in an empty folder, and check the result. The present data stay in use."""
    REPLACE = "replace"
    """Set the present data aside, and put the fetched data in their place."""
    UNDO = "undo"
    """Bring back the data that were set aside."""
    CLEAN = "clean"
    """Delete the fetched copy. The data that were set aside stay."""


@dataclass(frozen=True, slots=True)
class RestoreJob:
    """The facts that all tasks of one restore need. They come from a module.toml, which may not be in force yet."""

    command: str
    directories: tuple[str, ...]
    timeout_s: float
    backup: str = ""
    """The backup's name in its repository; "" for the newest."""
    environment: dict[str, str] = field(default_factory=dict)
    room: str = ""
    """The folder for the fetched and the set-aside data; "" for one in farmd's state folder."""
    services: tuple[str, ...] = ()
    is_managed: bool = True
    """False if the cluster does not have the module yet. The tasks then stop and start its services themselves."""
    shared_paths: tuple[str, ...] = ()
    """More folders to restore, if the backup has them."""
    other_names: dict[str, str] = field(default_factory=dict)
    """For each directory, its real path on the module's other node, under which that node has backed it up."""
    may_be_empty: bool = False
    """A backup without a file is taken, too. One empty folder must not keep a whole cluster from its restore."""


@dataclass(frozen=True, slots=True)
class RestoreOutcome:
    """The result of a task that has succeeded."""

    size_bytes: int = 0
    """The size of the fetched data."""
    shared_paths: tuple[str, ...] = ()
    """The job's shared paths that the backup has."""
    users: dict[str, int] = field(default_factory=dict)
    """The owners of the fetched directories, with their ids on this node."""
    groups: dict[str, int] = field(default_factory=dict)
    set_aside_in: str = ""
    fetched_in: str = ""


class RestoreTaskData(TypedDict):
    """kind RestoreTask: the state of one task on a node. Without a result, it was cut off unless it runs."""

    is_running: bool
    outcome: dict[str, Any] | None
    """A `RestoreOutcome`."""
    error: dict[str, Any] | None
    last_line: str
    """The latest output of the restore command."""
