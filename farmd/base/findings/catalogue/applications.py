# SPDX-License-Identifier: Apache-2.0
"""Problems and refusals about an application from a `farm-app.toml`."""

from farmd.base.errors import BadRequest, FarmError, NotFound
from farmd.base.findings.catalogue.sync import NOTHING_IS_SHARED
from farmd.base.findings.finding import error, refusal, warning

APPLICATION_UNITS_MISSING = error(
    "application-units-missing",
    "{me} cannot write the units of its applications, so they cannot start there: {cause}",
    "Make room in /run. farmd tries again every 10 seconds",
)
APPLICATION_PORTS_UNGUARDED = warning(
    "application-ports-unguarded",
    "on {me}, the application {application} could take another application's port: {cause}",
    "Fix that, and restart the application. farmd tries again every 10 seconds",
)
APPLICATION_LEFT_OVER = warning(
    "application-left-over",
    "the application {application} is removed, but {me} still has its user: {cause}",
    "End the processes of the user app-{application} on {me}. farmd tries again every 10 seconds",
)
APPLICATION_NAME_TAKEN = refusal(
    "application-name-taken",
    "application {application}",
    "there is a module {module} that was not made from a farm-app.toml",
    "Nothing has changed. Choose another `name`, or run `farmctl module remove {module}` first",
)
APPLICATION_USER_TAKEN = APPLICATION_NAME_TAKEN.variant(
    text="this node has a user {user} that farmd has not made",
    remedy="Nothing has changed. Choose another `name`, or remove that user",
)
APPLICATION_NEEDS_VIP = refusal(
    "application-needs-vip",
    "application {application}",
    "the cluster has no proxy yet, and not exactly one VIP for it",
    "Nothing has changed. Name the address of its visitors with --vip",
    raises=BadRequest,
)
APPLICATION_HAS_OTHER_VIP = APPLICATION_NEEDS_VIP.variant(
    text="the cluster's proxy is at {vips}, and not at {vip}",
    remedy="Nothing has changed. Leave --vip out, or add that address with `farmctl module edit {proxy}`",
)
APPLICATION_OPTION_UNFIT = refusal(
    "application-option-unfit",
    "{option}",
    "{cause}",
    "Leave that option out. A folder with a farm-app.toml is an application, unless you give --to",
    raises=BadRequest,
)
BAD_APPLICATION_VIP = APPLICATION_OPTION_UNFIT.variant(remedy="Write one such as 192.0.2.100")
APPLICATION_ROLLS_BACK_ALONE = APPLICATION_OPTION_UNFIT.variant(remedy="Run `farmctl rollback release {application}`")
DEPLOY_TO_APPLICATION = APPLICATION_OPTION_UNFIT.variant(
    remedy="Leave --to out, and deploy a folder with its farm-app.toml"
)
NO_APP_FILE = NOTHING_IS_SHARED.variant(
    text="the release has no farm-app.toml at its top, and {me} has no shared path that it could replace",
    remedy="For an application, write that file: see `farmctl help application`. For plain files, add a table "
    '[[shared]] with path = "/var/www" to a module or to farm.toml',
)
APPLICATION_NOT_EVERYWHERE = refusal(
    "application-not-everywhere",
    "application {application}",
    "{node} has not made its folder within {within_s} s{cause:?: {cause}}",
    "See `farmctl status` and `journalctl -u farm-sync` on {node}, and deploy again",
    raises=FarmError,
)
NO_EARLIER_RELEASE = refusal(
    "no-earlier-release",
    "application {application}",
    "it has no release to go back to",
    "`farmctl history` lists its releases. To take it away, run `farmctl module remove {application}`",
    raises=NotFound,
)
NO_APPLICATION_RELEASE = NO_EARLIER_RELEASE.variant(
    text="this node has no release of it",
    remedy="`farmctl history` lists the releases, and `farmctl status` the applications",
)
ROLLBACK_SPLITS_APPLICATION = refusal(
    "rollback-splits-application",
    "rollback",
    "it would undo what a deployment or the removal of {application} has set, but not its release",
    "Use `farmctl rollback release {application}`, `deploy` or `module remove`. To undo another change alone, give "
    "its name from `farmctl history`, such as config-7",
)
JOBS_MODULE_NOT_REMOVED = refusal(
    "jobs-module-not-removed",
    "module {module}",
    "it belongs to the application {application}",
    "Deploy a farm-app.toml without those workers and timers, or run `farmctl module remove {application}`",
)
RELEASE_NOT_COPIED = refusal(
    "release-not-copied",
    "{source}",
    "its files cannot be collected: {cause}",
    "Nothing has changed. Fix that, or send an archive: `git archive HEAD | farmctl deploy -`",
    raises=FarmError,
)
NO_FREE_PORT = refusal(
    "no-free-port",
    "application {application}",
    "other sites have all ports from {first} to {last}",
    "Nothing has changed. Remove an application, or give another site a port outside that range",
)
APPLICATION_NOT_PERMITTED = refusal(
    "application-not-permitted",
    "application {application}",
    "{cause}",
    "Nothing has changed. An administrator must deploy this release, with `farmctl deploy` on a node",
)
WORKER_DOES_NOT_START = refusal(
    "worker-does-not-start",
    "application {application}",
    "its workers do not run: {cause}",
    "Fix the cause, and deploy again",
    raises=FarmError,
)
STACK_NOT_PERMITTED = APPLICATION_NOT_PERMITTED.variant(
    remedy="Nothing has changed. Use --image SERVICE=IMAGE. For anything else, an admin runs `farmctl deploy` on a node"
)
