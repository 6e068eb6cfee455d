# SPDX-License-Identifier: Apache-2.0
"""Findings about operations that go from node to node: restarts, scripts and deployments."""

from farmd.base.errors import BadRequest, FarmError, NotFound, PeerError, TimedOut
from farmd.base.findings.finding import refusal

ROLL_BUSY = refusal(
    "roll-busy",
    "node {me}",
    "the {what} by {by} is under way",
    "Wait for its end. If that command was killed, try again in {lease_s} s",
)
ROLL_LAPSED = refusal(
    "roll-lapsed",
    "node {me}",
    "it has given the rolling operation up, which was silent for {lease_s} s",
    "Run the command again",
)
NO_SUCH_ROLL_STAGE = refusal(
    "no-such-roll-stage", "stage {stage}", "there is no such stage", "Use one of {known:,}", raises=BadRequest
)
ROLL_LAST_NODE = refusal(
    "roll-last-node",
    "node {node}",
    "no other node can take its clients of {groups}",
    "Bring another node back: see `farmctl status`. Or add --force, to go on while {node} has clients",
)
ROLL_NO_NODE = refusal(
    "roll-no-node", "{what}", "no node has carried it out", "See `farmctl status`, and run the command again"
)
ROLL_CLIENTS_UNMOVED = refusal(
    "roll-clients-unmoved",
    "node {node}",
    "its clients have not {moved} within {within_s:g} s",
    "See `farmctl status`, and run the command again",
    raises=TimedOut,
)
ROLL_CHECK_FAILED = refusal(
    "roll-check-failed",
    "module {module} on {node}",
    "check {check} fails: {said}",
    "Read the application's log on {node}, fix the cause, and run the command again",
    raises=FarmError,
)
ROLL_SCRIPT_FAILED = refusal(
    "roll-script-failed",
    "module {module} on {node}",
    "{cause}",
    "See `farmctl --node {node} logs {module}`. That node gets clients again if its checks pass",
    raises=FarmError,
)
NO_MODULE_HAS_UNIT = refusal(
    "no-module-has-unit", "service {unit}", "no module on {me} has it", "Restart it with systemctl", raises=NotFound
)
NO_SUCH_SCRIPT = refusal(
    "no-such-script",
    "script {script}",
    "{folder} on {me} has no executable file of that name",
    "Put it there, make it executable, and run `farmctl apply`",
    raises=NotFound,
)
ROLL_NEEDS_ALL_NODES = refusal(
    "roll-needs-all-nodes",
    "module {module}",
    "it runs on one node at a time, so no other node would have its clients meanwhile",
    "See `farmctl help change-database`",
)
CANARY_FAILED = refusal(
    "canary-failed",
    "canary {node}",
    "{cause}",
    "Read the application's log on {node}, fix the release, and deploy it again",
    raises=FarmError,
)
CANARY_UNMEASURED = refusal(
    "canary-unmeasured",
    "--canary",
    "farmd on {me} does not measure the traffic: a load balancer outside places the clients, or farmd has restarted",
    "Deploy without --canary, or try again",
)
CANARY_ALONE = refusal(
    "canary-alone",
    "--canary",
    "it needs two healthy nodes that have clients",
    "See `farmctl status`, or deploy without --canary",
)
DEPLOY_SOURCE_MISSING = refusal(
    "deploy-source-missing",
    "{source}",
    "it is not a directory",
    "Name the directory with the new files",
    raises=BadRequest,
)
DEPLOY_TARGET_NEEDED = refusal(
    "deploy-target-needed",
    "{source}",
    "it is not clear which directory it should replace",
    "Add --to with a shared path, or a directory below one. Shared: {known:,}",
    raises=BadRequest,
)
DEPLOY_TARGET_UNSHARED = refusal(
    "deploy-target-unshared",
    "{target}",
    "it is in no shared path",
    "Name a shared path, or a directory below one. Shared: {known:,}",
    raises=BadRequest,
)
RESTART_MISSED = refusal(
    "restart-missed",
    "module {module}",
    "it was restarted on {finished}, but {missed} could not be reached",
    "See `farmctl status`. A node that boots starts the module anyway",
    raises=PeerError,
)
