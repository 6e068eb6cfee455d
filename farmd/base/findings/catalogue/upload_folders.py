# SPDX-License-Identifier: Apache-2.0
"""Findings about upload folders."""

from farmd.base.errors import BadRequest, NotFound
from farmd.base.findings.finding import data_risk, error, refusal, warning

_PAGE = "files-differ#uploads"
_NO_CLIENTS = "so it gets no clients that another node can serve"

UPLOADS_BEHIND = error(
    "uploads-behind",
    "{me} has not caught up with the uploads in {path}, " + _NO_CLIENTS + "{cause:?: {cause}}",
    "It catches up by itself, unless another finding names a cause. `farmctl status {module}` shows how far it is",
    runbook=_PAGE,
    logged_as="uploads.behind",
)
UPLOADS_HALTED = error(
    "uploads-halted",
    "{me} exchanges no uploads in {path}: {cause}",
    "See `journalctl -u '{unit}'` on {me}",
    runbook=_PAGE,
    logged_as="uploads.halted",
    after_s=5,
)
UPLOADS_WITHOUT_SYNCTHING = UPLOADS_HALTED.variant(
    text="{me} exchanges no uploads in {path}: it lacks Syncthing", remedy="{advice} on {me}"
)
UPLOADS_MISSING = UPLOADS_HALTED.variant(
    text="{me} exchanges no uploads in {path}: that folder, or its owner, does not exist there",
    remedy="If the path in `uploads` is right, run `install -d -o USER -g GROUP {path}` with the application's user",
)
UPLOADS_NOT_IN_USE = UPLOADS_MISSING.variant(
    text="{me} exchanges no uploads in {path}: no container has mounted it yet",
    remedy="Run `farmctl module restart {module} --node all`. `uploads` must name one of its volumes",
)
UPLOADS_UNMOUNTED = UPLOADS_HALTED.variant(
    text="{me} exchanges no uploads in {path}: nothing is mounted at {cause}",
    remedy="Mount that disk, or an empty new one. To keep the uploads without it, run `mkdir -p {path}/.stfolder`",
)
UPLOADS_HOLD_DATABASE = UPLOADS_HALTED.variant(
    text="{me} exchanges no uploads in {path}: {cause} belongs to a database, which copies of its files would corrupt",
    remedy="Move it out of that folder. A database needs a mirror: see `farmctl help own-service`",
)
UPLOADS_DELETION_HELD = error(
    "uploads-deletion-held",
    "{missing} of the {files} uploads in {path} are gone on {me}, most of them from {cause}. The other nodes keep "
    "them, and {me} gets no clients that another node can serve"
    "{deleted_before:?. In the hour before, {deleted_before} more were deleted on all nodes}",
    "Get the files back with `farmctl module undelete {path}{deleted_before:? --since 2h}`, or delete them on all "
    "nodes with `farmctl module confirm {path}`",
    runbook=_PAGE,
    logged_as="uploads.deletion_held",
    varying=("cause", "missing", "files", "deleted_before"),
)
UPLOADS_PEER_UNREACHABLE = error(
    "uploads-peer-unreachable",
    "{me} cannot exchange the uploads in {path} with {peer}",
    "Open TCP port {port} with `farmctl --node all node firewall --open`, or see `journalctl -u '{unit}'`",
    runbook=_PAGE,
    after_s=30,
)
UPLOADS_DISK_FULL = error(
    "uploads-disk-full",
    "the disk of {path} on {me} has only {cause} free, and takes no uploads of other nodes below {least}%",
    "Make room there. Deleted and overwritten uploads wait in {kept_in}/kept, and you may delete them",
    runbook=_PAGE,
    logged_as="uploads.disk_full",
)
UPLOAD_FILES_FAIL = data_risk(
    "uploads-files-fail",
    "{me} cannot exchange some files in {path}: {cause}",
    "If permission is denied, run `chown -R {user} {path}`. If a name is too long, or a file on one node and a "
    "directory on another, rename or delete it on the node that has it",
    runbook=_PAGE,
    after_s=20,
)
UPLOAD_NAMES_UNSENT = data_risk(
    "uploads-name-unsent",
    "only {me} has {count} of the uploads in {path}, because Syncthing sends no such name: {cause}",
    "Rename them on {me}, also where the application records them, or delete them. Have the application choose the "
    "names of new uploads, or bring them into Unicode's form NFC",
    runbook=_PAGE,
    logged_as="uploads.name_unsent",
    after_s=10,
    varying=("cause", "count"),
)
UPLOADS_ELSEWHERE = data_risk(
    "uploads-elsewhere",
    "{me} lacks uploads in {path} that no living node has: {cause}",
    "They come when their node is back. If that is lost, `farmctl node remove NODE` gives them up",
    runbook=_PAGE,
    after_s=20,
)
UPLOADS_CONFLICT = warning(
    "uploads-conflict",
    "two nodes have changed the same file in {path}. The newer is there, and {me} keeps the other: {cause}",
    "Look into {kept_in}/conflicts; each node may keep another version. Copy what you want into the upload folder "
    "with `cp -p`, and delete the rest",
    runbook=_PAGE,
    logged_as="uploads.conflict",
)
UPLOAD_STAYS_OPEN = warning(
    "uploads-file-stays-open",
    "a program on {me} has been writing in {path} for minutes, and other nodes get a file only when it is closed: "
    "{cause}",
    "Keep logs, locks and databases outside the upload folder",
    runbook=_PAGE,
)
UPLOADS_UNWATCHED = warning(
    "uploads-unwatched",
    "{me} cannot watch {path}, so its uploads take half a minute to reach the other nodes",
    "Raise fs.inotify.max_user_watches above the number of directories, and run `systemctl restart '{unit}'`",
    runbook=_PAGE,
)
SYNCTHING_MISSING = refusal(
    "syncthing-missing",
    "module {module}",
    "its `uploads` need Syncthing, which {me} lacks",
    "{advice} on each node",
    runbook=_PAGE,
)
UPLOADS_WITH_DATABASE = refusal(
    "uploads-with-database",
    "the upload folder {path}",
    "{file} on {me} belongs to a database, which copies of its files would corrupt",
    "Name only the folder with the uploads. A database needs a mirror: see `farmctl help own-service`",
    runbook=_PAGE,
)
UPLOADS_NO_FOLDER = refusal(
    "uploads-no-folder",
    "--uploads {path}",
    "this node has no such folder",
    "Check the path, or make the folder for the user who writes the uploads. The other nodes then make their own",
    raises=BadRequest,
)
NO_SUCH_UPLOAD_FOLDER = refusal(
    "no-such-upload-folder",
    "{path}",
    "it is neither a module with uploads nor in an upload folder",
    "{known:?Name a module with uploads, or a path in {known}}{none:?No module has `uploads`}",
    raises=NotFound,
)
KEPT_UPLOADS_UNREAD = refusal(
    "kept-uploads-unread",
    "the kept uploads on {me}",
    "{cause}",
    "See `farmctl status`, and try again",
    runbook=_PAGE,
)
NO_HELD_DELETION = refusal(
    "no-held-deletion",
    "{path}",
    "no deletion is held back there",
    "`farmctl status` names each one. `farmctl module undelete {path} --since 2h` brings back what all nodes have "
    "deleted",
    runbook=_PAGE,
)
CONFIRMED_IN_PART = refusal(
    "deletion-confirmed-in-part",
    "{path}",
    "a deletion is confirmed only for the whole upload folder",
    "Name that folder. To keep some of the files, copy them back from another node first",
    raises=BadRequest,
)
HELD_DELETION_GREW = refusal(
    "held-deletion-grew",
    "{path}",
    "{missing} files are gone on {me} by now, and only {confirmed} were confirmed. Nothing was deleted",
    "Look for what deletes them, and run the command again",
    runbook=_PAGE,
)
HOLD_NOT_ENDED = refusal(
    "hold-not-ended",
    "{path}",
    "{me} has your decision, but has not carried it out yet",
    "It goes on by itself. See `farmctl status`",
    runbook=_PAGE,
)
UNDELETE_FAILED = refusal(
    "undelete-failed",
    "{path}",
    "{restored} of {wanted} files are back: {cause}",
    "Fix that, and run the command again",
    runbook=_PAGE,
)
UPLOADS_NOT_MOUNTED = refusal(
    "uploads-not-in-stack",
    "--uploads {name}",
    "no service of the module writes to a volume or folder of that name",
    "{known:?Name one of {known}}{none:?Leave the option out}",
    raises=BadRequest,
)
