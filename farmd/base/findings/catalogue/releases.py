# SPDX-License-Identifier: Apache-2.0
"""Refusals about a release: its archive, its commands, its services, and the operation that deploys it."""

from farmd.base.errors import BadRequest, FarmError, NotFound
from farmd.base.findings.finding import refusal

RELEASE_DOES_NOT_START = refusal(
    "release-does-not-start",
    "service {unit} on {me}",
    "it does not start with these files: {cause}",
    "See `journalctl -u {unit}` on {me}, fix the cause, and run the command again",
    raises=FarmError,
)
RELEASE_COMMAND_FAILED = refusal(
    "release-command-failed",
    "{key} of {path} on {me}",
    "it has failed: {cause}",
    "Fix the cause, and run the command again. farmd does not undo what it has changed in a database",
    raises=FarmError,
)
MIGRATION_CUT_OFF = refusal(
    "migration-cut-off",
    "node {node}",
    "it has dropped out of the cluster, and its migration may be half done",
    "Look at the database, and deploy again",
    raises=FarmError,
)
NO_SUCH_OWNER = refusal(
    "no-such-owner",
    "--owner",
    "{me} has no {kind} {name}",
    "Name a user that all nodes have, such as www-data, or USER:GROUP",
    raises=BadRequest,
)
BAD_ARCHIVE = refusal(
    "bad-archive",
    "the archive",
    "{cause}",
    "Nothing has changed. Send a whole tar or zip archive, as in `tar c build | farmctl deploy - --to DIR`",
    raises=BadRequest,
)
ARCHIVE_TOO_LARGE = BAD_ARCHIVE.variant(
    remedy="Nothing has changed. Copy the release to a node, and deploy that directory"
)
ARCHIVE_NOT_READ = BAD_ARCHIVE.variant(
    remedy="Nothing has changed. Send a zip, or a tar archive that is plain or compressed by gzip, bzip2, xz or zstd"
)
ARCHIVE_NOT_UNPACKED = refusal(
    "archive-not-unpacked",
    "the archive",
    "it cannot be unpacked in {folder}: {cause}",
    "Nothing has changed. Make room there, or name another folder in TMPDIR",
    raises=FarmError,
)
DEPLOY_USAGE = refusal(
    "deploy-usage",
    "deploy",
    "it takes either DIR, or --image, or one of --attach, --resume and --abort",
    "Name the directory with the new files, or - for a tar or zip archive on stdin",
    raises=BadRequest,
)
NO_SUCH_DEPLOYMENT = refusal(
    "no-such-deployment",
    "deployment",
    "{me} has no record of it",
    "Ask another node, with --node. `farmctl history` lists the releases",
    raises=NotFound,
)
DEPLOYMENT_DIED = refusal(
    "deployment-died",
    "deployment",
    "its process on {node} has ended without a result",
    "The nodes go back in turn, unless the version was published. See `farmctl history` and `farmctl status`",
    raises=FarmError,
)
ARCHIVE_IS_CHECKOUT = BAD_ARCHIVE.variant(
    text="it has a repository such as .git at its top, so it may also have private files such as .env",
    remedy="Nothing has changed. Send `git archive HEAD`, or an archive of only the files that the nodes should get",
)
