# SPDX-License-Identifier: Apache-2.0
"""Problems and refusals about the packages and databases that the cluster provides to an application."""

from farmd.base.errors import FarmError, NotFound
from farmd.base.findings.finding import refusal, warning

PACKAGES_LACKING = warning(
    "packages-lacking",
    "{node} lacks {names}, which its modules need: {cause}",
    "Check the package sources of {node}, or install them there yourself. farmd tries again, at least every 15 minutes",
)
PACKAGES_NOT_INSTALLED = refusal(
    "packages-not-installed",
    "{names}",
    "{cause}",
    "Check the names in `packages`, and that node's package sources. Its whole output is in "
    "/run/farmd/tasks/packages/output",
    raises=FarmError,
)
TASK_FAILED = refusal(
    "task-failed", "the task", "{cause}", "See `farmctl status`, and try again when that is mended", raises=FarmError
)
NO_SUCH_TASK = refusal("no-such-task", "task {task}", "there is none", "The tasks are {known}", raises=NotFound)
DATABASE_TAKEN = refusal(
    "database-taken",
    "database {name}",
    "the server has a database {name} that farmd has not made for {application}",
    'Its data are untouched. To use them, write `adopt = "{name}"` below [databases.{product}]. Otherwise rename that '
    "database, or the application",
)
DATABASE_USER_TAKEN = DATABASE_TAKEN.variant(
    text="the server has a user {user} that farmd has not made", remedy="Rename that user, or the application"
)
DATABASE_NOT_ADOPTED = refusal(
    "database-not-adopted",
    "database {name}",
    "the server has no database {name}",
    "Check the name in `adopt`. Without that key, farmd makes an empty database",
)
DATABASE_OWNER_MIGHTY = DATABASE_NOT_ADOPTED.variant(
    text="the owner of {name}, {owner}, can reach all other databases, and the application would get its rights",
    remedy="In psql, give it to the plain user who owns its tables: `ALTER DATABASE {name} OWNER TO USER`",
)
DATABASE_REFUSES = refusal(
    "database-refuses", "{product}", "{product} says: {cause}", "Mend that, and try again", raises=FarmError
)
EXTENSION_MISSING = DATABASE_REFUSES.variant(
    text="PostgreSQL has no extension {names}",
    remedy="Check the name, and add its package to `packages`, such as postgresql-{version}-postgis-3",
)
DATABASE_NEEDS_TWO_NODES = refusal(
    "database-needs-two-nodes",
    "application {application}",
    "its data need a mirror on two nodes, and only {nodes} is there",
    "Nothing has changed. Let another server join, or start it: see `farmctl invite`",
)
DATABASE_SERVER_UNCLEAR = refusal(
    "database-server-unclear",
    "application {application}",
    "the cluster has several mirrors of {product}: {modules}",
    'Nothing has changed. Choose one with `module = "NAME"` below [databases.{key}]',
)
DATABASE_SERVER_UNKNOWN = DATABASE_SERVER_UNCLEAR.variant(
    text="its database is to be in the module {module}, which is no mirror of {product} with a port at a VIP",
    remedy="Nothing has changed. Run `farmctl module add` on the node with the data. For a new, empty database, take "
    "`module` out of the file, and [[database]] out of `farmctl module edit {application}`",
)
DATABASE_SERVER_DOWN = refusal(
    "database-server-down",
    "module {module}",
    "it serves on no node",
    "See `farmctl status {module}`, and try again when it runs",
    raises=FarmError,
)
NO_SUCH_DATABASE = refusal(
    "no-such-database",
    "application {application}",
    "farmd provides it no {what}",
    "Its `databases` in farm-app.toml say what it has: see `farmctl help application-database`",
    raises=NotFound,
)
BAD_DUMP = refusal(
    "bad-dump",
    "the dump",
    "{cause}",
    "Make it again with `pg_dump` or `mariadb-dump`, of one database. It may be compressed",
    raises=FarmError,
)
ARCHIVE_OF_DUMP_NOT_READ = BAD_DUMP.variant(text="pg_restore says: {cause}")
BACKUP_NOT_READ = BAD_DUMP.variant(
    text="the server that was started on the backup says: {cause}",
    remedy="Choose another backup from the plan's list. Or restore the whole module of the server",
)
DUMP_NOT_LOADED = BAD_DUMP.variant(
    text="{product} says: {cause}",
    remedy="Mend that line of the dump. If it only lacks the right to make an extension, name that in `extensions`, "
    "and deploy first",
)
NEW_DATA_DO_NOT_WORK = refusal(
    "new-data-do-not-work",
    "application {application}",
    "it does not work with the new data: {cause}",
    "See `farmctl logs {application}`. Deploy the release that fits these data first",
    raises=FarmError,
)
DUMP_NEEDS_NODE = BAD_DUMP.variant(
    text="it lies on {me}, which is a witness",
    remedy="Copy it to a node that runs the application, and import it there",
)
DUMP_IS_NO_FILE = BAD_DUMP.variant(
    text="{path} is no plain file",
    remedy="Name the dump's file. Of a folder of `pg_dump -Fd`, make one with `pg_restore -f dump.sql FOLDER`",
)
NO_SQL_DATABASE = NO_SUCH_DATABASE.variant(
    text="only an SQL database takes a dump, or is restored by itself",
    remedy="Its Redis is a module of its own: `farmctl module restore {application}-redis` restores that",
)
