# SPDX-License-Identifier: Apache-2.0
"""Problems and refusals about what an application writes."""

from farmd.base.errors import FarmError
from farmd.base.findings.finding import error, refusal, warning

_PAGE = "files-differ#an-application-has-data-on-one-node"
_DECLARE = (
    'In farm-app.toml, name the folder in `uploads`{folder:?, as in uploads = ["{folder}"]}, which gives its files to '
    "all nodes, or in `disposable` if they may be lost. A single file belongs into such a folder. Then deploy"
)
_USE_MIRROR = "Keep the data in a database on a mirror, such as PostgreSQL: see `farmctl help database`"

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
    remedy="Nothing has changed. Leave the file out of the release. " + _USE_MIRROR,
)
