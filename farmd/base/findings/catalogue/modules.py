# SPDX-License-Identifier: Apache-2.0
"""Findings about modules: applications that do not serve, and what would prevent a failover."""

from farmd.base.findings.catalogue.members import ONE_VOTER
from farmd.base.findings.catalogue.traffic import FARMD_STOPPED
from farmd.base.findings.finding import Severity, error, warning

_SHOW = "See `farmctl status {module}`"

# ---- on this node ----

MODULE_FAILED = error(
    "module-failed",
    "module {module} {cause}",
    "Fix that, then run `farmctl module start {module}`; see `farmctl why {module}`",
    runbook="module-restarts",
    action="start",
    events=("module.gave_up", "module.failed", "module.left_ill"),
)
MODULE_FAILED_WITH_REMEDY = MODULE_FAILED.variant(remedy="{remedy}")
MODULE_WAITS = error(
    "module-waits",
    "module {module} waits: {cause}",
    "It starts by itself when that is over",
    events=("module.wait",),
    runbook="module-restarts",
)
MODULE_WAITS_WITH_REMEDY = MODULE_WAITS.variant(remedy="{remedy}")
MODULE_WAITS_TO_RETRY = MODULE_WAITS.variant(
    remedy="Fix that, then it starts by itself; see `farmctl logs {module}` and the journal of its services"
)
NOT_IN_FORCE = "other nodes have a different version of it"
MODULE_NOT_IN_FORCE = warning(
    "module-not-in-force",
    "module {module} is not in force: " + NOT_IN_FORCE,
    "Run `farmctl apply` on this node, or change it in the same way on the others",
    runbook="config-stuck#a-change-is-stuck",
)
MODULE_NOT_SERVING = warning(
    "module-not-serving",
    "module {module} has no clients on this node: {cause}",
    _SHOW,
    runbook="module-restarts",
    action="look",
)
MODULE_SERVES_UNWELL = MODULE_NOT_SERVING.variant(
    text="module {module} is healthy nowhere, so it keeps its clients on this node: {cause}",
    remedy="Look at what all nodes need, such as a database. farmd restarts one node at a time, but not the last, "
    "and none that answers its http checks: `farmctl module restart {module}` does",
)
PRIMARY_NOT_SERVING = MODULE_NOT_SERVING.variant(severity=Severity.ERROR)
MODULE_STARTING = MODULE_NOT_SERVING.variant(
    remedy="Wait while it starts: `journalctl -fu {unit}` shows what it does, and a restart would start that over"
)
CHECK_FAILS = warning(
    "check-fails", "module {module} has clients, but {cause}", _SHOW, action="look", runbook="module-restarts"
)
OWNER_CHECK_FAILS = CHECK_FAILS.variant(
    severity=Severity.ERROR,
    remedy="Fix that. The check has a weight, so the module moves only to a node whose priority is higher now, and "
    "only with `failback`. " + _SHOW,
)
STANDBY_CHECK_FAILS = CHECK_FAILS.variant(text="module {module} would take over on this node, but {cause}")
ROUTE_NOT_SET = error(
    "route-not-set",
    'module {module} lacks its {what} "{words}" on this node: {cause}',
    "Try `ip {what} add` with these words. Fix the network, or correct module.toml and run `farmctl apply`",
    runbook="floating-vip",
    logged_as="host.trouble",
    after_s=2.0,
)
CHECK_NEVER_PASSED = error(
    "check-never-passed",
    "module {module} has a new check {check} that has never passed: {cause}",
    "Correct the check and run `farmctl apply`, or fix the cause. "
    "farmd does not act on the failures of this check until it has passed once",
    action="look",
    runbook="module-restarts",
)
CHECK_NOT_RUN = warning(
    "check-not-run",
    "module {module} has a check {check} that farmd cannot run: {cause}",
    "Fix that on this node. Until then the check's last result counts, and farmd would not notice a failure by it",
    action="look",
    runbook="module-restarts",
)
CHECK_BLIND = warning(
    "check-blind",
    "module {module} has a check {check} that gets only a redirect to {url}, so it would pass for a broken application",
    "With `farmctl module edit {module}`, let it ask for a page that the application makes, and give it the site's "
    "name as `host`. If the redirect is what it should check, give it that `status`",
    runbook="module-restarts",
    varying=("url",),
)
CONDITION_UNKNOWN = warning(
    "condition-unknown",
    "this node neither gives clients away nor takes them back: {cause}",
    "If this lasts and the node should serve them, see `farmctl status`",
    runbook="module-restarts",
)
CHECKS_PAUSED = warning(
    "checks-paused",
    "module {module} has its checks paused, so farmd does not restart it if it fails",
    "Run `farmctl module resume {module}`",
    action="resume",
    runbook="module-restarts",
)
MODULE_WITHOUT_FARM = error(
    "module-without-farm",
    "this node has data of module {module}, but no cluster in farm.toml: farmd does not run that module",
    "Put /etc/farmd back, and restart farmd. If it is lost, run `farmctl node replace` with this node's "
    "name on another node, and run here the line that it prints",
    runbook="node-lost",
)

# ---- what would prevent a failover ----

STANDBY_STOPPED = error(
    "standby-stopped",
    "module {module} is stopped on this node, so it would not take over",
    "Run `farmctl module start {module}`",
    action="start",
    runbook="switchover-refused",
)
_START_THERE = "Run `farmctl --node {peer} module start {module}`; if farmd does not run there, start that first"
PEER_STOPPED = STANDBY_STOPPED.variant(
    text="module {module} is stopped on {peer}, so it would not take over",
    remedy=_START_THERE + ". If failures have stopped it, {peer} tries it again only if the primary is lost. "
    "If its package or its release is being updated there, wait",
    action="",
)
PEER_STOPPED_FOR_RESTORE = PEER_STOPPED.variant(
    remedy="If you restore its files, leave it so until you have run `farmctl module resume`. Then: " + _START_THERE
)
PEER_WITHOUT_FARMD = FARMD_STOPPED.variant(
    text="farmd does not run on {peer}, so {peer} would not take module {module} over"
)
OLD_APPLICATION_RUNS = error(
    "old-application-runs",
    "{peer} would not take module {module} over: farmd there has not ended the old application yet",
    "If this lasts, see whether farmd runs on {peer}: `systemctl status farmd`",
    runbook="switchover-refused",
)
STANDBY_TEST_FAILED = warning(
    "standby-test-failed",
    "module {result}",
    "Fix that, then run `farmctl module drill {module} --standby`",
    events=("module.trial_failed",),
    runbook="switchover-refused",
)
NO_AUTOMATIC_FAILOVER = warning(
    "no-automatic-failover",
    "module {module} does not fail over by itself, as the two nodes have no tiebreaker",
    "Choose a store for that with `farmctl cluster tiebreaker`, or let a third server join",
    runbook="tiebreaker",
    action="third-vote",
)
NO_AUTOMATIC_FAILOVER_FROM = NO_AUTOMATIC_FAILOVER.variant(
    text="module {module} does not fail over by itself from {needed}, as the remaining voters are not a majority",
    remedy=ONE_VOTER.remedy,
    action="voters",
)

# These texts say only what is wrong: a problem puts "module NAME" before one, and a refusal "it".

STANDBY_LACKS_SERVICE = error(
    "standby-lacks-service", "{unit} {state}", "Install it as on {primary}", runbook="switchover-refused"
)
STANDBY_PORT_TAKEN = error(
    "standby-port-taken",
    "another program listens on port {port}",
    "End that program: `ss -lnp` names it. farmd looks again every minute",
    runbook="switchover-refused",
)
STANDBY_LACKS_OWNER = error(
    "standby-user-differs",
    "its files belong to user {owner} of {primary}, and this node has no such user",
    "Make sure that the user exists here, then run `farmctl module change NAME` on the primary",
    runbook="switchover-refused",
)

DATA_NOT_MIRRORED = error(
    "data-not-mirrored",
    "has data in {folders:,}, and {standby} gets no copy of that data",
    "On the primary run `farmctl module change {module} {options}`",
    runbook="switchover-refused",
)
LINK_NOT_MIRRORED = DATA_NOT_MIRRORED.variant(
    severity=Severity.DATA_RISK,
    remedy=DATA_NOT_MIRRORED.remedy + ". If {standby} can do without, add the folder to `local` with "
    "`farmctl module edit {module}`",
)
LINKED_DATA_MISSING = error(
    "linked-data-missing",
    "has a link to {folders:,}, which is not mirrored, and is missing or empty on this node",
    "If {standby} has those data, run `farmctl switchover {module}`, and do what `status` says there. "
    "If neither node has any, delete the link, or mirror that directory, too",
    runbook="switchover-refused",
)
SETTINGS_INVALID = error(
    "settings-invalid",
    "would not start again: {mistakes}",
    "Fix that file on the primary, before the application restarts or moves",
    runbook="switchover-refused",
)
RESTART_AFTER_UPDATE = warning(
    "restart-after-update",
    "still runs {program} as it was before an update",
    "Run `farmctl module restart {module}`: its clients wait for some seconds",
    runbook="change-database",
)
