# SPDX-License-Identifier: Apache-2.0
"""Why an operation on a member or a module is refused before farmd is asked, or ends early."""

from farmd.base.errors import Refused
from farmd.findings.catalogue.admin import CANNOT_REMOVE_ITSELF, NOT_INSTALLED_FROM_PACKAGE, PACKAGE_DOES_NOT_FIT
from farmd.findings.catalogue.api import NO_SUCH_NODE
from farmd.findings.catalogue.module_commands import MODULE_IS_STOPPED
from farmd.findings.finding import refusal

MODULE_STILL_RUNS = refusal("module-still-runs", "module {module}", "it runs", "Stop it everywhere, then remove it")
CONSOLE_CANNOT_REMOVE_ITSELF = CANNOT_REMOVE_ITSELF.variant(
    text="a node cannot remove itself", remedy="Open the console of {others}"
)
STOPPED_MODULE_NOT_RESTARTED = MODULE_IS_STOPPED.variant(
    text="it is stopped", remedy="Run `farmctl module start {module}`"
)
CHECKS_DO_NOT_ACT = refusal(
    "paused-checks-do-not-act",
    "module {module}",
    "its checks are paused, so farmd does not act on them",
    "Run `farmctl module resume {module}`",
)
DRAIN_ENDED = refusal(
    "drain-ended",
    "drain of {node}",
    "somebody has ended the drain: the node takes clients again",
    "See `farmctl events`",
)
REMOVE_ELSEWHERE = CANNOT_REMOVE_ITSELF.variant(remedy="Run this on another one")
NODE_NOT_LOST = refusal(
    "node-not-lost",
    "node {node}",
    "it is {state}, not lost",
    "Switch {node} off first, or add a server with `farmctl invite`",
)
NODE_STILL_ANSWERS = NODE_NOT_LOST.variant(
    text="its farmd still answers, so it would get the new keys",
    remedy="Switch {node} off, or run `systemctl disable --now farmd` there",
)
NOT_A_MEMBER = NO_SUCH_NODE.variant(text="the cluster has no such member", remedy="It has {members:,}", raises=Refused)
KEYS_WOULD_MISS_NODES = refusal(
    "keys-would-miss-nodes",
    "new keys",
    "{nodes} would not get the keys",
    "Bring {nodes} back first; with --force {nodes} will have to join again (`farmctl replace`)",
)
MODULE_HAS_OTHER_VIPS = refusal(
    "module-exists",
    "module {module}",
    "a module of this name exists already, and no node would serve {lost:,} any more",
    "To add {vip} to it run `farmctl module edit {module}`; to start over, `farmctl module remove {module}` first",
)
MODULE_EXISTS = MODULE_HAS_OTHER_VIPS.variant(
    text="it exists already",
    remedy="To change it run `farmctl module edit {module}`. For another module, add --name NAME",
)
PLAN_LOSES_FILES = refusal(
    "plan-loses-files",
    "--with {peer}",
    "{cause}",
    "If {peer} has the right data, run this there. Otherwise run it here without --yes, and confirm",
)
PEER_MAY_BE_NEWER = refusal(
    "peer-may-be-newer",
    "module {module}",
    "its mirror has no connection to {peer}, which may have newer data",
    "If {peer} runs, remove the module there, or open the mirror's port in the firewalls. If it is off, start "
    "it. If it is lost for good, first run `farmctl promote {module} --accept stale` here",
)
MODULE_FOLDER_MISSING = refusal(
    "module-folder-missing", "module {module}", "{folder} is missing", "Copy that folder from another server first"
)
REMOVAL_LACKS_QUORUM = refusal(
    "change-lacks-quorum",
    "module {module}",
    "a majority of the voters must agree to its removal, and {away} cannot; it was not stopped",
    "Bring them back. For a server that is lost for good, run `farmctl replace NODE --alone`",
)
LEAVES_ANYWAY = refusal(
    "leaves-anyway",
    "ready of {node}",
    "it leaves all the same, as a server does that shuts down",
    "If {node} reboots, `farmctl status --wait` waits until it is back",
)
UPGRADE_UNHEALTHY = refusal(
    "cluster-unhealthy",
    "the upgrade",
    "the cluster is not healthy: {cause}",
    "Fix that first: `farmctl status` says how. To upgrade without fixing it, use --force",
)
NODE_WITHOUT_PACKAGE = NOT_INSTALLED_FROM_PACKAGE.variant(
    about="{node}", text="farmd was not installed from its package there"
)
PACKAGE_MISSING = PACKAGE_DOES_NOT_FIT.variant(
    about="{node}",
    text="it needs the .{kind} for {architecture}",
    remedy="Give `farmctl upgrade` a package for each kind of server",
)
LEAVE_FAILED = refusal("leave-failed", "leave", "{cause}", "See `farmctl status`, then run this again")
