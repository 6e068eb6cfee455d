# SPDX-License-Identifier: Apache-2.0
"""Why a backup cannot be made now, or cannot be restored."""

from farmd.base.errors import BadRequest, FarmError, NotFound
from farmd.base.findings.finding import refusal

_ABOUT = "the restore"
_MORE_ROOM = "Make room there, or name a folder on a larger disk as `restore_in` in the module's [backup]"

NO_BACKUP_COMMAND = refusal(
    "no-backup-command",
    "module {module}",
    "it has no backup",
    "Run `farmctl cluster backup --to REPOSITORY`, or give it a [backup] table. Only a module of mode mirror has data "
    "of its own to back up",
    runbook="backup-restore",
)
NO_RESTORE_COMMAND = NO_BACKUP_COMMAND.variant(
    text="its [backup] table has no `restore` command",
    remedy="""Add one such as restore = 'restic restore "${{1:-latest}}" --target .'""",
)
NOTHING_TO_RESTORE = NO_BACKUP_COMMAND.variant(
    about="--restore",
    text="no module of the folder has a [backup] table",
    remedy="Add one, or leave the option out",
)
RESTORE_NOT_CONFIRMABLE = refusal(
    "restore-not-confirmable",
    "--restore",
    "--confirm undoes a configuration, but no restore",
    "Leave one of the two out",
    raises=BadRequest,
)
TEMPLATE_HAS_NO_DATA = refusal(
    "template-has-no-data",
    "module {module}",
    "{key} is only for a template with data, such as a database",
    "Leave it out",
    raises=BadRequest,
)
BACKUP_NOT_MADE = refusal(
    "backup-not-made",
    "module {module}",
    "its backup has failed: {cause}",
    "{maker} has the command's output in /var/lib/farmd/mirrors/{module}/backup.log",
    runbook="backup-restore",
    raises=FarmError,
)
BACKUP_NEEDS_REPLICA = BACKUP_NOT_MADE.variant(
    text="a backup needs a ready standby, or a primary that serves",
    remedy="See `farmctl status {module}`",
)
BACKUP_NEEDS_CONFIRMATION = BACKUP_NOT_MADE.variant(
    text="its mirror is new, and a backup of an empty database would become the latest",
    remedy="Run `farmctl module restore {module}`. If its data are the right ones, run "
    "`farmctl recover --restored {module}`",
)
RESTORE_NEEDS_PRIMARY = refusal(
    "restore-needs-primary",
    "module {module}",
    "it has no primary, on which the backup would be restored",
    "If it is stopped, start it. If its data are lost, run `farmctl recover --restore {module}`. Then restore again",
    runbook="backup-restore",
)
RESTORE_COMMAND_FAILED = refusal(
    "restore-failed",
    _ABOUT,
    "its command {cause}",
    "See {log}. The node needs the backup program, the repository's password, and access to the repository",
    runbook="backup-restore",
    raises=FarmError,
)
BACKUP_LACKS_DIRECTORY = RESTORE_COMMAND_FAILED.variant(
    text="the command has not written .{path}, but {has}",
    remedy="It must write each of the module's directories, with its whole path, below its working directory",
)
BACKUP_IS_EMPTY = RESTORE_COMMAND_FAILED.variant(
    text="the backup has no file in {directories}", remedy="Name an earlier backup"
)
NO_ROOM_TO_RESTORE = RESTORE_COMMAND_FAILED.variant(
    text="it needs {needed} in {path}, and {free} are free", remedy=_MORE_ROOM
)
RESTORE_ROOM_INSIDE = RESTORE_COMMAND_FAILED.variant(
    text="the present data would be set aside in {room}, which lies in {path}",
    remedy="Name a folder outside the module's directories as `restore_in` in its [backup]",
)
RESTORE_TARGET_READ_ONLY = RESTORE_COMMAND_FAILED.variant(
    text="{path} is read-only, as it is when the node is not primary", remedy="See `farmctl status`"
)
RESTORE_TASK_FAILED = RESTORE_COMMAND_FAILED.variant(text="{cause}", remedy="Fix that, and restore again")
RESTORED_DATA_DO_NOT_START = RESTORE_COMMAND_FAILED.variant(
    text="{module} does not start with the backup's data: {cause}",
    remedy="See `farmctl logs {module}`, or name another backup",
)
RESTORE_NOT_UNDONE = RESTORE_COMMAND_FAILED.variant(
    text="the earlier data of {module} could not be brought back on {primary}: {cause}",
    remedy="{module} stays stopped. Run `farmctl module restore {module}` again. Or copy the files back from "
    "{folder} on {primary}, and run `farmctl recover --restored {module}`",
)
BAD_BACKUP_NAME = refusal(
    "bad-backup-name",
    _ABOUT,
    "{backup} is no name of a backup",
    "Give the name or ID that your backup program lists",
    raises=BadRequest,
)
NO_SUCH_RESTORE_TASK = refusal(
    "no-such-restore-task", _ABOUT, "{task} is no task of a restore", "Use `farmctl module restore`", raises=NotFound
)
