# SPDX-License-Identifier: Apache-2.0
"""Problems and refusals that all planned operations have: deployments, patches, upgrades and their like."""

from farmd.base.errors import BadRequest, FarmError, NotFound
from farmd.base.findings.catalogue import patching, releases, secrets
from farmd.base.findings.catalogue.members import NODE_DRAINED
from farmd.base.findings.catalogue.rolling import ROLL_BUSY
from farmd.base.findings.catalogue.traffic import ROLL_UNDER_WAY
from farmd.base.findings.finding import FindingKind, refusal, warning
from farmd.model.operations import DEPLOYMENT

OPERATION_UNDER_WAY = warning(
    "operation-under-way",
    "the {what} by {by} is under way{turn:?, at }{turn}",
    "Wait. `farmctl {command} --attach` shows its progress",
    runbook="operations#planned-operations",
)
DRAINED_BY_OPERATION = NODE_DRAINED.variant(remedy=OPERATION_UNDER_WAY.remedy, action="")
STEP_OF_OPERATION = ROLL_UNDER_WAY.variant(
    text="{server}{is_draining:? lets its requests end}{is_out:? is changed and checked}{is_canary:? is the canary}"
    "{turn:? ({turn})}",
    remedy=OPERATION_UNDER_WAY.remedy,
)
OPERATION_WAITS = warning(
    "operation-waits",
    "the {what} by {by} waits in line{behind:? behind the }{behind}",
    "It begins by itself. `farmctl {command} --abort` takes it out of the line",
    runbook="operations#planned-operations",
)
OPERATION_LOST_PLACE = refusal(
    "operation-lost-place",
    "the {what}",
    "it has lost its place in the line, because {node} was away or could not reach the other nodes",
    "Nothing was changed. Run the command again",
    runbook="operations#planned-operations",
)
OPERATION_OVERDUE = warning(
    "operation-overdue",
    "the {what} by {by} is overdue in its step `{step}`{turn:? at }{turn}",
    "`farmctl {command} --attach` shows what it waits for, and `farmctl {command} --abort` ends it",
    runbook="operations#planned-operations",
    logged_as="operation.overdue",
)
OPERATION_STOPPED = warning(
    "operation-stopped",
    "the {what} by {by} has stopped{turn:? at }{turn}: {cause}",
    "Fix the cause, and run `farmctl {command} --resume`. `farmctl {command} --abort` gives it up",
    runbook="operations#planned-operations",
    logged_as="operation.stopped",
)
OPERATION_RUNS = ROLL_BUSY.variant(
    about="the cluster",
    remedy="Try again when it has ended. `farmctl {command} --attach` follows it, and `--abort` ends it",
    runbook="operations#planned-operations",
)
OPERATION_DIED = refusal(
    "operation-died",
    "the {what}",
    "it has ended on {node} without a result",
    "See `farmctl status`. `farmctl {command} --resume` goes on with what is half done",
    raises=FarmError,
    runbook="operations#planned-operations",
)
OPERATION_ENDED = refusal(
    "operation-ended", "the {what}", "it has ended: {cause}", "See `farmctl status`", raises=FarmError
)
OPERATION_TAKEN_OVER = refusal(
    "operation-taken-over",
    "the {what}",
    "it was resumed or ended elsewhere",
    "Follow it with `farmctl {command} --attach`",
    runbook="operations#planned-operations",
)
NO_OPERATION = refusal(
    "no-operation",
    "{name}",
    "{me} has no record of such an operation",
    "`farmctl status` names each one that runs or has stopped",
    raises=NotFound,
)
OPERATION_UNCLEAR = refusal(
    "operation-unclear",
    "the operation",
    "several are open: {whats:,}",
    "Name the one that you mean, and add the option to one of {commands:,}",
    runbook="operations#planned-operations",
)
BAD_OPERATION = refusal(
    "bad-operation", "the operation", "{cause}", "Compare the request with the manual's page", raises=BadRequest
)
STEERING_USAGE = refusal(
    "steering-usage",
    "--attach, --resume and --abort",
    "they act on an operation that was begun earlier",
    "Give only one of them, or else the arguments of a new operation, such as --dry-run",
    raises=BadRequest,
)

_OWN_CODES = {
    ("patch", OPERATION_UNDER_WAY): patching.PATCH_UNDER_WAY,
    ("patch", OPERATION_STOPPED): patching.PATCH_STOPPED,
    ("patch", OPERATION_RUNS): patching.PATCH_RUNS,
    ("patch", OPERATION_DIED): patching.PATCH_DIED,
    ("patch", NO_OPERATION): patching.NO_PATCH,
    ("deploy", OPERATION_DIED): releases.DEPLOYMENT_DIED,
    ("application", OPERATION_DIED): releases.DEPLOYMENT_DIED,
    ("secret", OPERATION_DIED): secrets.SECRET_CHANGE_DIED,
    ("deploy", NO_OPERATION): releases.NO_SUCH_DEPLOYMENT,
    (DEPLOYMENT, NO_OPERATION): releases.NO_SUCH_DEPLOYMENT,
}


def for_kind(operation_kind: str, general: FindingKind) -> FindingKind:
    """Return the finding that stands for `general` in operations of `operation_kind`: some have codes of their own."""
    return _OWN_CODES.get((operation_kind, general), general)
