# SPDX-License-Identifier: Apache-2.0
"""Problems and refusals of `farmctl patch`."""

from farmd.base.errors import BadRequest, FarmError, NotFound, TimedOut
from farmd.base.findings.finding import refusal, warning

PATCH_UNDER_WAY = warning(
    "patch-under-way",
    "a patch by {by} is under way{turn:?, at }{turn}",
    "Wait. `farmctl patch --attach` shows its progress",
    runbook="reboot",
)
PATCH_STOPPED = warning(
    "patch-stopped",
    "the patch by {by} has stopped{turn:? at }{turn}: {cause}",
    "Fix the cause, and run `farmctl patch --resume`. `farmctl patch --abort` gives it up",
    runbook="reboot",
    logged_as="patch.stopped",
)
PATCH_USAGE = refusal(
    "patch-usage",
    "patch",
    "it takes --update, a command or --reboot; or else one of --attach, --resume and --abort",
    "Write one such as `farmctl patch --update --reboot`",
    raises=BadRequest,
)
NO_PATCH = refusal("no-patch", "patch", "no node has begun one", PATCH_USAGE.remedy, raises=NotFound)
NO_SUCH_PATCH_JOB = refusal(
    "no-such-patch-job", "job {job}", "{me} has no such command", "Run `farmctl patch --resume`", raises=NotFound
)
PATCH_RUNS = refusal(
    "patch-runs",
    "patch",
    "one is under way on {node}",
    "Follow it with `farmctl patch --attach`, or end it with `--abort`",
)
PATCH_UNHEALTHY = refusal(
    "patch-unhealthy",
    "patch",
    "the cluster cannot spare {node}: {cause}",
    "See `farmctl status`",
    runbook="reboot",
)
PATCH_NODE_AWAY = PATCH_UNHEALTHY.variant(text="{node} is away", remedy="Bring it back, or remove it")
PATCH_COSTS_QUORUM = refusal(
    "patch-costs-quorum",
    "reboot of {node}",
    "the others would have no quorum, and serve nobody",
    "Bring the missing nodes back. Two nodes need a third, or a tiebreaker",
    runbook="tiebreaker",
)
PATCH_NODE_SERVES = refusal(
    "patch-node-serves",
    "node {node}",
    "it has clients of {groups:,} again, because no other node can take them",
    "See `farmctl status`",
    runbook="reboot",
)
CANNOT_REBOOT = refusal(
    "cannot-reboot", "reboot of {node}", "its farmd does not run under systemd", "Leave out --reboot"
)
PATCH_COMMAND_FAILED = refusal(
    "patch-command-failed",
    "node {node}",
    "the command has ended with status {status}",
    "Fix the cause; its output is above",
    raises=FarmError,
    runbook="reboot",
)
PATCH_COMMAND_CUT_OFF = PATCH_COMMAND_FAILED.variant(
    text="the command was cut off, as by a power cut", remedy="See what it has left half done"
)
PATCH_COMMAND_TIMED_OUT = refusal(
    "patch-command-timed-out",
    "node {node}",
    "the command has not ended within {within_s:g} s",
    "See what it has left half done. `--command-within` gives it longer",
    raises=TimedOut,
    runbook="reboot",
)
PATCH_NODE_LATE = refusal(
    "patch-node-late",
    "node {node}",
    "{within_s:g} s were not enough for {what}{cause:?: }{cause}",
    "See `farmctl status`",
    raises=TimedOut,
    runbook="reboot",
)
PATCH_DIED = refusal(
    "patch-died",
    "patch",
    "it has ended on {node} without a result",
    "Run `farmctl patch --resume`",
    raises=FarmError,
)
