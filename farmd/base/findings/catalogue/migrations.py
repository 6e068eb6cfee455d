# SPDX-License-Identifier: Apache-2.0
"""Refusals about the migration of an application's data, and about the way back from it."""

from farmd.base.errors import FarmError
from farmd.base.findings.finding import refusal

REHEARSAL_FAILED = refusal(
    "migration-rehearsal-failed",
    "migrate of {application}",
    "it fails on a clone of the real data: {cause}",
    "The live data are untouched. Mend the migration or the rows that it stumbles over, and deploy again",
    raises=FarmError,
)
MIGRATION_FAILED = refusal(
    "migration-failed",
    "migrate of {application}",
    "it has failed: {cause}",
    "Fix the cause, and run the command again",
    raises=FarmError,
)
TRIAL_START_FAILED = refusal(
    "release-fails-with-data",
    "the web process of {application}",
    "it does not work with these files and data: {cause}",
    "Fix the cause, and run the command again. If it only needs more time, set `start_timeout` in [web]",
    raises=FarmError,
)
NO_ROOM_FOR_COPY = refusal(
    "no-room-for-data-copy",
    "the data of {application}",
    "their copy needs {needed} in {folder}, which has {free}",
    "Make room there, and run the command again",
    raises=FarmError,
)
NO_NODE_HAS_BUILD = refusal(
    "no-node-has-build",
    "application {application}",
    "no node that could migrate has built the release",
    "Do what `farmctl status` says, and finish an upgrade of farmd. Then run the command again",
)
CANARY_IN_MAINTENANCE = refusal(
    "canary-needs-rolling",
    "--canary",
    "the old and the new release of {application} cannot serve side by side",
    "Deploy without it",
)
RELEASE_FAILS_AFTER_MIGRATION = refusal(
    "release-fails-after-migration",
    "application {application}",
    "the release is published with its data, but check {check} fails on {node}: {said}",
    "Visitors may have written since. Deploy a mended release, or run `farmctl rollback release {application}`",
    raises=FarmError,
)
ROLLBACK_NEEDS_DATA = refusal(
    "rollback-needs-data",
    "version {version}",
    "it cannot use the present data of {application}",
    "Run `farmctl rollback release {application}`, which takes the data back, too",
)
DATA_ONLY_FROM_OPERATION = refusal(
    "data-only-from-operation",
    "data",
    "only a running deployment or rollback can know which data an application has",
    "Leave the field out. `farmctl rollback release` takes the data back, too",
)
MIGRATION_HAS_NO_COPY = refusal(
    "migration-not-undone",
    "application {application}",
    "it stays in maintenance: its database may be migrated, and farmd does not run that",
    "Deploy a mended release. Or restore the database, and run `farmctl deploy --abort {application}`, which starts "
    "the old release",
    raises=FarmError,
)
