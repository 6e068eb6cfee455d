# SPDX-License-Identifier: Apache-2.0
"""Findings about shared paths and `farmctl sync`."""

from farmd.base.errors import BadRequest, FarmError, NotFound, PeerError
from farmd.base.findings.finding import Severity, error, refusal, warning

_PAGE = "files-differ#shared-files"
_NO_CLIENTS = "so it gets no clients that another node can serve"
_NOTHING = "No node has switched"

SYNC_BEHIND = error(
    "sync-behind",
    "{me} lacks version {newest} of {path}, " + _NO_CLIENTS + "{cause:?: {cause}}",
    "It fetches that version by itself. If every node that had it is lost, run `farmctl sync --accept stale`",
    logged_as="sync.behind",
    runbook=_PAGE,
)
SYNC_UNCONFIRMED = error(
    "sync-unconfirmed",
    "{me} cannot find out whether its shared paths are current, " + _NO_CLIENTS + "{cause:?: {cause}}",
    "Open TCP port {port} with `farmctl --node all node firewall --open`, or see `journalctl -u farm-sync` "
    "on each node",
    runbook=_PAGE,
    after_s=5,
)
SYNC_PEER_SILENT = warning(
    "sync-peer-silent",
    "{me} cannot reach the sync agent of {peer}, so nothing can be published: {cause}",
    "Open TCP port {port} with `farmctl --node all node firewall --open`, or see `journalctl -u farm-sync` on {peer}",
    runbook=_PAGE,
    after_s=10,
)
SYNC_PEER_BEHIND = warning(
    "sync-peer-behind",
    "{peer} lacks the current version of a shared path, " + _NO_CLIENTS,
    "It fetches that version by itself. `farmctl status --verbose` says what holds it up",
    runbook=_PAGE,
    after_s=3,
)
SYNC_AGENT_DOWN = error(
    "sync-agent-down",
    "the sync agent does not answer on {me}: {cause}",
    "See `journalctl -u farm-sync`",
    runbook=_PAGE,
    after_s=10,
)
SYNC_LOCAL_CHANGE = warning(
    "sync-local-change",
    "{path} was changed on {me} only: {names}{cause:?. It cannot be published: {cause}}",
    "On {me}, `farmctl sync` publishes that, and `farmctl sync discard` undoes it. In a deployed folder, deploy the "
    "change instead. If a file such as .env belongs to this node, add it to the path's `exclude`",
    runbook=_PAGE,
)
SYNC_LOCAL_DELETION = SYNC_LOCAL_CHANGE.variant(severity=Severity.ERROR)
"""That node's clients miss the files."""
SYNC_PATH_LOST = error(
    "sync-path-lost",
    "{path} is {state} on {me}, " + _NO_CLIENTS,
    "Mount its file system, or run `farmctl sync discard` on {me} to put the current version there",
    logged_as="sync.path_lost",
    runbook=_PAGE,
)
SYNC_NOT_RELOADED = error(
    "sync-not-reloaded",
    "{me} has version {version} of {path}, but its reload has failed, " + _NO_CLIENTS + ": {cause}",
    "farmd tries again. Fix the cause, or run `farmctl rollback release`",
    logged_as="sync.not_reloaded",
    runbook=_PAGE,
)
SYNC_CONSOLE_CERTIFICATE = warning(
    "sync-console-certificate",
    "the console cannot use the certificate in {folder}: {cause}",
    "Run `farmctl cluster certbot --console` again, or remove that link and run `farmctl sync`",
    runbook=_PAGE,
)

NOTHING_IS_SHARED = refusal(
    "nothing-is-shared",
    "sync",
    "no path is shared on {me}",
    'Add a table [[shared]] with path = "/var/www" to a module or to farm.toml',
    raises=NotFound,
)
NOT_SHARED = refusal("not-shared", "{path}", "it is not a shared path", "The shared paths are {known}", raises=NotFound)
SYNC_NO_QUORUM = refusal(
    "sync-without-lease",
    "sync",
    "{me} is not in a quorum, so it cannot know the current version",
    _NOTHING + ". See `farmctl status`",
)
SYNC_AGENT_STARTING = refusal(
    "sync-agent-starting", "sync", "the sync agent of {me} is not ready", "Try again, or see `journalctl -u farm-sync`"
)
SYNC_BUSY = refusal("sync-busy", "sync", "{me} is busy with {work}", "Try again when that has ended")
SYNC_UNREACHABLE = refusal(
    "sync-unreachable",
    "{peer}",
    "its sync agent cannot be reached at TCP port {port}: {cause}",
    "Open that port, or see `journalctl -u farm-sync` there. A node that has left the cluster is not asked",
    raises=PeerError,
)
SYNC_STALE = refusal(
    "sync-stale",
    "{path}",
    "{me} has version {version}, and would overwrite version {newest} from {origin}",
    "Wait until `farmctl status --verbose` shows that version here. Or, to give it up",
)
SYNC_SOURCE_LOST = refusal(
    "sync-source-lost",
    "{path}",
    "it is {state} on {me}, and publishing that would erase it on all nodes",
    "Mount its file system, or restore it with `farmctl sync discard`. Or, if you mean it",
)
SYNC_CONFLICT = refusal(
    "sync-conflict",
    "{path}",
    "{me} has unpublished changes that this would overwrite: {names}",
    _NOTHING + ". Publish from {me}, or run `farmctl sync discard` there. Or, to set them aside in {kept}",
)
SYNC_FIRST_CONFLICT = SYNC_CONFLICT.variant(
    text="{me} has other files there, which the first version would overwrite: {names}",
    remedy=_NOTHING + ". Publish from the node that has the right files. To set those of {me} aside in {kept}",
)
SYNC_INVALID = refusal(
    "sync-invalid",
    "{path}",
    "`{command}` rejects the new version on {me}: {said}",
    _NOTHING + ". Fix that, and publish again",
)
SYNC_LACKS_CERTIFICATE = SYNC_INVALID.variant(
    remedy=_NOTHING + ". If {me} lacks a certificate that certbot got on another node, run "
    "`farmctl cluster certbot -d NAME "
    '--keep` on that one, and publish again. See "A site that has a certificate" in `farmctl help website`',
)
SYNC_EXCLUSION_LOST = refusal(
    "sync-exclusion-lost",
    "{path}",
    "{new} would be published, but was excluded as {old} before its directory was renamed",
    _NOTHING + ". Change `exclude` in farm.toml so that it names the new path instead, or rename the directory back",
)
SYNC_UNKNOWN_OWNER = refusal(
    "sync-unknown-owner",
    "{path}",
    "files there belong to the {kind} {name}, which {me} does not have",
    _NOTHING + ". Create it on {me}; its number may differ",
)
SYNC_UNREADABLE = refusal(
    "sync-unreadable",
    "{path}",
    "{name} cannot be copied: {cause}",
    _NOTHING + ". Try again when nothing writes there, or name it in `exclude`",
)
SYNC_FAILED = refusal(
    "sync-failed",
    "{path}",
    "{me} has failed: {cause}",
    "Fix that on {me}, and try again. Each node has a whole version",
    raises=FarmError,
)
SYNC_INCOMPLETE = refusal(
    "sync-incomplete",
    "version {version}",
    "it is published, but {peer} does not serve it: {cause}",
    "{peer} gets no clients until it does, and tries again by itself. See `farmctl status --verbose`",
    raises=FarmError,
)
NO_SUCH_VERSION = refusal(
    "no-such-version",
    "{version:?version {version}}{path:? of {path}}{previous:?the previous version}",
    "{me} does not have it",
    "See `farmctl history`. A node that was away lacks the versions in between: try another node",
    raises=NotFound,
)
NO_SUCH_SYNC_JOB = refusal(
    "no-such-sync-job",
    "sync",
    "the sync agent has restarted, and does not know how this command ended",
    "See `farmctl status --verbose`",
    raises=NotFound,
)
UNKNOWN_SYNC_WORD = refusal("unknown-sync-word", "{name}", "it cannot be {word}", "Use {known:,}", raises=BadRequest)
SYNC_SOURCE_UNHEALTHY = refusal(
    "sync-source-unhealthy",
    "sync",
    "check {check} of {module} fails on {me}, which has these files already, and passes on another node: {said}",
    _NOTHING + ". Fix the files, or undo the changes with `farmctl sync discard`. Or, if they are not the cause",
)
_BROKE = "after its reload, check {check} of {module} failed on {peer}: {said}"
SYNC_UNDONE = refusal(
    "sync-undone",
    "version {version}",
    "all nodes have gone back, because " + _BROKE,
    "Make the change again without that fault",
    raises=FarmError,
)
SYNC_NOT_UNDONE = refusal(
    "sync-not-undone",
    "version {version}",
    _BROKE + ". The rollback has failed, too: {cause}",
    "See `farmctl status --verbose` and `farmctl history`, and roll back to a version that works",
    raises=FarmError,
)
SYNC_PATH_UNFIT = refusal(
    "sync-path-unfit",
    "{path}",
    "it is {state} on {me}",
    "Mount its file system, or restore it with `farmctl sync discard`. Or deploy from another node",
)
NOT_A_RELEASE = refusal(
    "not-a-release", "{source}", "{cause}", "Name a folder that holds the whole release, outside of the shared path"
)
DEPLOY_BEFORE_SYNC = refusal(
    "deploy-before-sync",
    "{path}",
    "it has no version yet to which a failed deployment could go back",
    "Run `farmctl sync` once, with at least one file in it",
)
DEPLOY_ABANDONED = refusal(
    "deploy-abandoned",
    "{path}",
    "the deployment was given up, or its command was silent for too long",
    "All nodes have the previous version. Deploy again",
    raises=FarmError,
)
