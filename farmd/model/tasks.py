# SPDX-License-Identifier: Apache-2.0
"""The work that an operation has a node do with all rights of root."""

from __future__ import annotations

from typing import Any, TypedDict

PACKAGES_TASK = "packages"
DATABASE_TASK = "database"
MIGRATION_TASK = "migration"
BACKUP_TASK = "backup"
REPOSITORY_TASK = "repository"
"""Only asks the repository of the backups, and so does not wait for a backup that runs."""


def task_unit(task: str) -> str:
    """Return the systemd unit in which `task` runs."""
    return f"farm-task-{task}.service"


class TaskData(TypedDict):
    """kind Task: the state of a node's latest task of one kind. Without a result, it was cut off unless it runs."""

    is_running: bool
    job: str
    """A digest of the job that the result belongs to."""
    result: dict[str, Any] | None
    error: dict[str, Any] | None
    last_line: str
    """The task's latest output."""


class PackagesData(TypedDict):
    """kind LackingPackages: what a node lacks."""

    lacking: list[str]
    is_installing: bool
