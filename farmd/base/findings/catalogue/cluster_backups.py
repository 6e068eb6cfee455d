# SPDX-License-Identifier: Apache-2.0
"""Why the whole cluster cannot be backed up to a restic repository, or restored from one."""

from farmd.base.errors import BadRequest, FarmError, NotFound
from farmd.base.findings.finding import refusal

_GUIDE, _REBUILD = "backup-restore", "all-nodes-lost"
_REPOSITORY = "the repository {repository}"

BACKUP_USAGE = refusal("backup-usage", "{option}", "{cause}", "{step}", runbook=_GUIDE, raises=BadRequest)
NO_REPOSITORY_PASSWORD = BACKUP_USAGE.variant(
    about=_REPOSITORY,
    text="it needs a password of one line",
    remedy="Type it at the prompt, or pipe it into farmctl. Keep a copy outside of the cluster",
)
PASSWORDS_DIFFER = BACKUP_USAGE.variant(
    about=_REPOSITORY, text="the two passwords differ", remedy="Run the command again"
)
NO_REPOSITORY = refusal(
    "no-repository",
    "the cluster's backup",
    "this cluster has no repository of its own",
    "Run `farmctl cluster backup --to REPOSITORY`. After the loss of all servers, run "
    "`farmctl cluster restore --from REPOSITORY` in a new cluster",
    runbook=_GUIDE,
)
BACKUP_MODULE_NAME_TAKEN = refusal(
    "backup-module-name-taken",
    "module {module}",
    "the cluster's backup needs this name",
    "Remove that module, and add it under another name",
    runbook=_GUIDE,
)
RESTIC_FAILED = refusal(
    "restic-failed",
    _REPOSITORY,
    "`restic {command}` has failed: {cause}",
    "Root of each node needs access to the repository: an ssh key and the host's key for sftp, or the variables in "
    "--env-file for S3 and the like. It also needs room there",
    runbook=_GUIDE,
    raises=FarmError,
)
WRONG_REPOSITORY_PASSWORD = refusal(
    "wrong-repository-password",
    _REPOSITORY,
    "the password is wrong",
    "Give the password with which the repository was made",
    runbook=_GUIDE,
)
REPOSITORY_NOT_SHARED = refusal(
    "repository-not-shared",
    _REPOSITORY,
    "{nodes} would use another repository of that name than this node",
    "Name one on another machine, such as sftp:HOST:/PATH, or a folder that all nodes have mounted",
    runbook=_GUIDE,
)
REPOSITORY_OF_OTHER_CLUSTER = refusal(
    "repository-of-other-cluster",
    _REPOSITORY,
    "it has the backups of another cluster, which new ones would hide, and later delete",
    "To bring that cluster back, run `farmctl cluster restore --from {repository}`. Otherwise name a new repository",
    runbook=_GUIDE,
)
FOLDER_NOT_BACKED_UP = refusal(
    "folder-not-backed-up",
    "{path}",
    "no node that answers has all of its files",
    "See `farmctl status`, and then run `farmctl cluster backup`",
    runbook=_GUIDE,
    raises=FarmError,
)
NO_SUCH_BACKUP = refusal(
    "no-such-backup",
    _REPOSITORY,
    "it has no backup {backup} of {subject}",
    "The newest are {known}",
    runbook=_GUIDE,
    raises=NotFound,
)
NO_BACKUP_YET = NO_SUCH_BACKUP.variant(
    text="it has no backup of {subject}", remedy="Check the repository's name. `farmctl cluster backup` makes a backup"
)
CLUSTER_NOT_NEW = refusal(
    "cluster-not-new",
    "this cluster",
    "it has {modules} already, and a restore of the whole cluster needs one without modules",
    "To restore one database, run `farmctl module restore MODULE`. Otherwise remove those modules first",
    runbook=_REBUILD,
)
RESTORE_LACKS_NODES = refusal(
    "restore-lacks-nodes",
    "this cluster",
    "the backup's modules name {nodes}, which it does not have",
    "Give the new servers the old host names, and let them all join first",
    runbook=_REBUILD,
)
RELEASES_NOT_RESTORED = refusal(
    "releases-not-restored",
    "the restore",
    "all data are back, but the release of {names} is not, and the cluster makes no backup yet",
    "Mend what is shown above, or deploy from your own folder with `farmctl deploy`. Then run this command again",
    runbook=_REBUILD,
    raises=FarmError,
)
UPLOADS_NOT_SPREAD = refusal(
    "uploads-not-spread",
    "the restore",
    "{names} has not caught up, and the cluster makes no backup yet",
    "`farmctl status` says how far the uploads are, or what holds them up. Then run this command again",
    runbook=_REBUILD,
    raises=FarmError,
)
