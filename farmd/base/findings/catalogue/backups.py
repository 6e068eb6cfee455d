# SPDX-License-Identifier: Apache-2.0
"""Findings about the backups that a module's standby makes, or its primary if that is alone."""

from farmd.base.findings.finding import error, refusal, warning

BACKUP_FAILED = warning(
    "backup-failed",
    "the last backup of {module} has failed: {cause}",
    "The node that tried has the command's output in /var/lib/farmd/mirrors/{module}/backup.log. farmd tries again by "
    "itself, and `farmctl module backup {module}` does so at once",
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
BACKUP_HELD_TOO_LONG = BACKUP_OVERDUE.variant(
    text="module {module} has had no backup for {age}, as nobody has confirmed the data of its new mirror",
    remedy=BACKUP_HELD.remedy,
)
BACKUP_UNFINISHED = BACKUP_OVERDUE.variant(
    text="module {module} has had no good backup for {age}: none has come to its end",
    remedy="See /var/lib/farmd/mirrors/{module}/backup.log on its nodes. If backups take so long, raise `every`",
)
PRIMARY_CANNOT_PAUSE = refusal(
    "primary-cannot-pause",
    "the primary",
    "its mirror still runs the code that farmd had before its upgrade, which makes no backup",
    "Bring the standby back. Until then, dump the data with the application's own tool",
    runbook="backup-restore",
)
