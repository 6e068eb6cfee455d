# SPDX-License-Identifier: Apache-2.0
"""Problems and refusals about what an application writes."""

from farmd.base.errors import FarmError
from farmd.base.findings.finding import error, refusal, warning

_PAGE = "files-differ#an-application-has-data-on-one-node"
_DECLARE = (
    'In farm-app.toml, name the folder in `uploads`{folder:?, as in uploads = ["{folder}"]}, which gives its files to '
    "all nodes, or in `disposable` if they may be lost. A single file belongs into such a folder. Then deploy"
)
_USE_MIRROR = (
    'For SQLite, name the file or its folder in `data` of farm-app.toml{data:?, as in data = "{data}"}, which puts it '
    "on a mirror. Or use a database server: see `farmctl help database`"
)
_DATA_PAGE = "application#sqlite-and-other-files"

FILES_ON_ONE_NODE = error(
    "application-files-on-one-node",
    "the application {module} has files on {me} only, and no backup has them: {names}",
    _DECLARE,
    runbook=_PAGE,
)
DATABASE_ON_ONE_NODE = error(
    "application-database-on-one-node",
    "the application {module} has a database file on {me}, which no other node shares: {names}",
    _USE_MIRROR + ". Then move the file out of {path}",
    runbook=_PAGE,
)
DATABASE_AMONG_UPLOADS = warning(  # No error: a visitor may have uploaded it.
    "application-database-among-uploads",
    "on {me}, the application {module} has a database file among its uploads, where writes would damage it: {names}",
    "Move the file out of {path}. If the application writes to it: " + _USE_MIRROR,
    runbook=_PAGE,
)
WRITE_REFUSED = warning(
    "application-write-refused",
    "on {me}, the application {module} was not allowed to write to {names}",
    _DECLARE,
    runbook=_PAGE,
)
DATABASE_WRITE_REFUSED = WRITE_REFUSED.variant(
    text="on {me}, the application {module} was not allowed to write its SQLite database, of which each node would "
    "have its own",
    remedy=_USE_MIRROR,
)

UNDECLARED_FILES = refusal(
    "application-folder-undeclared",
    "application {application}",
    "it has written files that only {me} has: {names}",
    "Nothing has changed. " + _DECLARE,
    runbook=_PAGE,
)
UNDECLARED_WRITE = UNDECLARED_FILES.variant(
    text="it may not write to {names}, which only one node would have", remedy=_DECLARE, raises=FarmError
)
MEDIA_UNDECLARED = UNDECLARED_FILES.variant(
    text="its MEDIA_ROOT is {folder}, where it may not write: only one node would have each upload",
    remedy='Nothing has changed. Write uploads = ["{folder}"] in farm-app.toml: see `farmctl help uploads`',
)
DATABASE_FILE = refusal(
    "application-database-file",
    "application {application}",
    "it has a database file on {me}, which farmd cannot protect there: {names}",
    _USE_MIRROR + ". Then move the file out of {path}, and deploy again",
    runbook=_PAGE,
)
DATABASE_WRITE = DATABASE_FILE.variant(
    text="it may not write an SQLite database: each node would have its own", remedy=_USE_MIRROR, raises=FarmError
)
DATABASE_IN_RELEASE = DATABASE_FILE.variant(
    text="its release has a database file, of which each node would have its own: {names}",
    remedy="Nothing has changed. If it needs no such file, leave that out of the release. " + _USE_MIRROR,
)

DATA_KEY_CHANGED = refusal(
    "application-data-changed",
    "application {application}",
    'its data are on a mirror as data = "{data}", and this release would not find them',
    "Nothing has changed. Keep that line in farm-app.toml. To do without it, run `farmctl module remove "
    "{application}`, which keeps the data in {removed}. Then set its secrets again, and deploy",
    runbook=_DATA_PAGE,
)
DATA_KEY_ADDED = DATA_KEY_CHANGED.variant(
    text="it runs on all nodes, and only a new application can have `data`",
    remedy="Nothing has changed. Run `farmctl module remove {application}`, which keeps its files and uploads in "
    "{removed}. Copy those that it needs into your folder, set its secrets again, and deploy",
)
FIRST_DATA_NOT_COPIED = refusal(
    "application-data-not-copied",
    "application {application}",
    "its data cannot be copied into the folder for its mirror: {cause}",
    "Your own files are unchanged. Fix that, and deploy again",
    runbook=_DATA_PAGE,
    raises=FarmError,
)
DATA_WITHOUT_PRIMARY = refusal(
    "application-data-elsewhere",
    "application {application}",
    "no node is the primary of its mirror, so its data cannot be used",
    "`farmctl status {application}` says why. If it is stopped, run `farmctl module start {application} --node all`",
    runbook=_DATA_PAGE,
)
DATA_HAVE_MOVED = DATA_WITHOUT_PRIMARY.variant(
    text="{me} is no longer its primary, so `migrate` cannot run there", remedy="Deploy again", raises=FarmError
)
ONE_OFF_AWAY_FROM_DATA = DATA_WITHOUT_PRIMARY.variant(
    text="only its primary, {primary}, can use its data", remedy="Run the command on {primary}"
)
