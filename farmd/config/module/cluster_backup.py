# SPDX-License-Identifier: Apache-2.0
"""The module that `farmctl cluster backup --to` adds, and the backups that it implies for mirror modules. Pure."""

from __future__ import annotations

import shlex
import sys
from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace

from farmd.config.module.values import BACKUP_AT, BackupSettings, ModuleConfig

BACKUP_MODULE = "backup"
SECRETS_OWNER = "_backup"
"""The repository and its password stand in the list of secrets under this name, which no application can have."""
_JOB = "farm-backup"
_PROGRAM = "-I -m farmd.control.operations.backup"

MODULE_TEXT = f"""\
# While this module exists, the cluster is backed up: see `farmctl help backup-restore`.
mode = "light"
packages = ["restic"]

[[timer]]
name = "daily"
service = "{_JOB}"
schedule = "{BACKUP_AT}"
timeout = "12h"
"""


def backup_module(modules: Iterable[ModuleConfig]) -> ModuleConfig | None:
    """Return the one of `modules` that backs the cluster up, whatever its name is."""
    for module in modules:
        if any(timer.service.removesuffix(".service") == _JOB for timer in module.timers):
            return module
    return None


def built_in_command(verb: str, subject: str) -> str:
    """Return the shell command that does `verb`, "save" or "restore", for the snapshots of `subject`."""
    return f'exec {shlex.quote(sys.executable)} {_PROGRAM} {verb} {shlex.quote(subject)} "$@"'


def built_in_backup(module: str) -> BackupSettings:
    """Return the settings that back the mirror `module` up to the cluster's repository."""
    return BackupSettings(built_in_command("save", module), restore=built_in_command("restore", module))


def has_built_in_backup(module: ModuleConfig) -> bool:
    """Return whether `module` has a mirror that is backed up to the cluster's repository."""
    return module.pair is not None and module.pair.backup == built_in_backup(module.name)


def with_built_in_backups(modules: Iterable[ModuleConfig], names: Collection[str]) -> tuple[ModuleConfig, ...]:
    """Return `modules`, in which each mirror among `names` that has no `[backup]` table has the built-in backup."""
    return tuple(
        replace(module, pair=replace(module.pair, backup=built_in_backup(module.name)))
        if module.pair and module.pair.backup is None and module.name in names
        else module
        for module in modules
    )


def with_cluster_backup(modules: Sequence[ModuleConfig], left_out: Collection[str]) -> Sequence[ModuleConfig]:
    """Return `modules` with the backups that the cluster's backup implies, if it has one, except for `left_out`."""
    if backup_module(modules) is None:
        return modules
    return with_built_in_backups(modules, {module.name for module in modules}.difference(left_out))
