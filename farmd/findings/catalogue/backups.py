# SPDX-License-Identifier: Apache-2.0
"""Findings about the backups that a module's standby makes."""

from farmd.findings.finding import error, warning

BACKUP_FAILED = warning(
    "backup-failed",
    "the last backup of {module} has failed: {cause}",
    "The standby has the command's output in /var/lib/farmd/mirrors/{module}/backup.log. farmd tries again by itself, "
    "and `farmctl module backup {module}` does so at once",
    runbook="backup-restore",
    events=("module.backup_failed",),
)
BACKUP_HELD = warning(
    "backup-held",
    "module {module} makes no backup yet: its mirror is new, and a backup of an empty database would become the latest",
    "Run `farmctl module restore {module}`. If its data are the right ones, run `farmctl recover --restored {module}`",
    runbook="backup-restore",
)
BACKUP_OVERDUE = error(
    "backup-overdue",
    "module {module} has had no good backup for {age}: {cause}",
    BACKUP_FAILED.remedy,
    runbook="backup-restore",
    varying=("age",),
)
BACKUP_WITHOUT_STANDBY = BACKUP_OVERDUE.variant(
    text="module {module} has had no good backup for {age}, as it has no standby that could make one",
    remedy="Bring the standby back. Until then, dump the data on the primary with the application's own tool",
)
BACKUP_HELD_TOO_LONG = BACKUP_OVERDUE.variant(
    text="module {module} has had no backup for {age}, as nobody has confirmed the data of its new mirror",
    remedy=BACKUP_HELD.remedy,
)
BACKUP_UNFINISHED = BACKUP_OVERDUE.variant(
    text="module {module} has had no good backup for {age}: its standby has not finished one",
    remedy="See /var/lib/farmd/mirrors/{module}/backup.log there. If backups take so long, raise `every`",
)
