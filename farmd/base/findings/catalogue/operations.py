# SPDX-License-Identifier: Apache-2.0
"""Why an operation on a member, a module or a mirror is refused before farmd is asked, or ends early."""

from farmd.base.errors import FarmError, PeerError, Refused, TimedOut
from farmd.base.findings.catalogue.admin import (
    CANNOT_REMOVE_ITSELF,
    DRILL_FAILED,
    NOT_INSTALLED_FROM_PACKAGE,
    PACKAGE_DOES_NOT_FIT,
    UPGRADE_FAILED,
)
from farmd.base.findings.catalogue.api import NO_SUCH_NODE
from farmd.base.findings.catalogue.health import CLUSTER_UNHEALTHY
from farmd.base.findings.catalogue.module_commands import MODULE_IS_STOPPED
from farmd.base.findings.catalogue.modules import MODULE_FAILED
from farmd.base.findings.finding import Severity, refusal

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
NOT_A_MEMBER = NO_SUCH_NODE.variant(text="the cluster has no such node", remedy="It has {members:,}", raises=Refused)
MODULE_IS_NO_MEMBER = NOT_A_MEMBER.variant(
    about="{name}", text="it is a module, not a node", remedy="To take it away, run `farmctl module remove {name}`"
)
KEYS_WOULD_MISS_NODES = refusal(
    "keys-would-miss-nodes",
    "new keys",
    "{nodes} would not get the keys",
    "Bring {nodes} back first; with --force {nodes} will have to join again (`farmctl node replace`)",
)
MODULE_HAS_OTHER_VIPS = refusal(
    "module-exists",
    "module {module}",
    "a module of this name exists already, for {lost:,}",
    "To add {vip} to it run `farmctl module edit {module}`; to start over, `farmctl module remove {module}` first",
)
MODULE_EXISTS = MODULE_HAS_OTHER_VIPS.variant(
    text="it exists already",
    remedy="To change it run `farmctl module edit {module}`. For another module, add --name NAME",
)
PEER_MAY_BE_NEWER = refusal(
    "peer-may-be-newer",
    "module {module}",
    "its mirror has no connection to {peer}, which may have newer data",
    "If {peer} runs, remove the module there, or open the mirror's port in the firewalls. If it is off, start "
    "it. If it is lost for good, first run `farmctl recover`",
)
MODULE_FOLDER_MISSING = refusal(
    "module-folder-missing", "module {module}", "{folder} is missing", "Copy that folder from another node first"
)
REMOVAL_LACKS_QUORUM = refusal(
    "change-lacks-quorum",
    "module {module}",
    "a majority of the voters must agree to its removal, and {away} cannot; it was not stopped",
    "Bring them back. For a node that is lost for good, run `farmctl node replace NODE --alone`",
)
LEAVES_ANYWAY = refusal(
    "leaves-anyway",
    "ready of {node}",
    "it leaves all the same, as a node does that shuts down",
    "If {node} reboots, `farmctl status --wait` waits until it is back",
)
UPGRADE_UNHEALTHY = CLUSTER_UNHEALTHY.variant(
    about="the upgrade",
    text="the cluster is not healthy: {cause}",
    remedy="Fix that first: `farmctl status` says how. To upgrade without fixing it, use --force",
    raises=Refused,
)
NODE_WITHOUT_PACKAGE = NOT_INSTALLED_FROM_PACKAGE.variant(
    about="{node}", text="farmd was not installed from its package there"
)
PACKAGE_MISSING = PACKAGE_DOES_NOT_FIT.variant(
    about="{node}",
    text="it needs the .{kind} for {architecture}",
    remedy="Give `farmctl upgrade` a package for each kind of node",
)
LEAVE_FAILED = refusal("leave-failed", "leave", "{cause}", "See `farmctl status`, then run this again")

# ---- drain and leave ----

NOT_AGREED = refusal(
    "command-not-agreed",
    "{command}",
    "this node has not seen the other nodes agree to it; it may be cut off from them",
    "See `farmctl status`. If other nodes serve, run the command on one of them",
    raises=TimedOut,
)
"""The command still waits. A script must not take it for done: farmd may drop it."""
DRAIN_UNHEARD = refusal(
    "drain-unheard",
    "drain of {node}",
    "the drain goes on, but this node does not hear {node} and cannot see when its last connection ends",
    "Ask {node} itself: `farmctl --node {node} drain {node}`",
    raises=PeerError,
)
DRAIN_TIMED_OUT = refusal(
    "drain-timed-out",
    "drain of {node}",
    "{connections} connections are left after {waited}; the drain goes on",
    "Wait with `farmctl drain {node}`, or end it with `farmctl undrain {node}`. "
    "If their number does not fall, see `farmctl drain --help`",
    raises=TimedOut,
)
DRAIN_TIMED_OUT_ONE = DRAIN_TIMED_OUT.variant(text="1 connection is left after {waited}; the drain goes on")
DRAIN_TIMED_OUT_UNCOUNTED = DRAIN_TIMED_OUT.variant(
    text="an unknown number of connections are left after {waited}; the drain goes on"
)
DRAIN_NODE_LOST = refusal(
    "drain-node-lost",
    "drain of {node}",
    "the node went away ({state}) before its last connection ended",
    "It stays drained when it comes back. See `farmctl status`, and `journalctl -u farmd` on {node}",
    raises=PeerError,
)
DRAIN_NOT_MOVED = refusal(
    "drain-not-moved",
    "drain of {node}",
    "its connections have ended, but no other node serves {groups} yet",
    "Leave {node} switched on, and see `farmctl status`",
    raises=TimedOut,
)
DRAINED_NODE_GONE = NO_SUCH_NODE.variant(text="it has left the cluster, or was removed", remedy="See `farmctl status`")
LEAVE_UNCONFIRMED = refusal(
    "leave-timed-out",
    "leave",
    "farmd does not say that the node has left, so the node may still serve connections",
    "See `farmctl status` on another node before you switch this one off",
    raises=TimedOut,
)
NODE_DOES_NOT_LEAVE = LEAVE_UNCONFIRMED.variant(
    about="node {node}", text="it does not leave the cluster", remedy="Switch {node} off, then run this again"
)
UNDRAIN_TIMED_OUT = refusal(
    "undrain-timed-out",
    "ready of {node}",
    "it is not in the cluster after {waited}",
    "It goes on trying: see `farmctl status`. If it comes back drained, run this again",
    raises=TimedOut,
)

# ---- the configuration ----

RELOAD_TIMED_OUT = refusal(
    "reload-timed-out",
    "reload",
    "farm.toml is valid, but farmd has not started with it after {waited}",
    "See `farmctl status` and `journalctl -u farmd` on that node",
    raises=TimedOut,
)
RELOAD_NOT_ACCEPTED = refusal("reload-not-accepted", "reload", "{cause}", "", raises=FarmError)
_LATE = "revision {number} is not in force{node:? there} after {within_s:.0f} s"
REVISION_LATE = refusal(
    "revision-not-in-force", "{subject}", _LATE, "See in `farmctl status` which nodes it waits for", raises=TimedOut
)
REVISION_LATE_BEHIND = REVISION_LATE.variant(
    text=_LATE + ": {cause}", remedy="Fix that: the node then takes the revision by itself"
)
REVISION_LATE_NO_FARMD = REVISION_LATE.variant(
    text=_LATE + ": farmd does not answer on {silent}",
    remedy="Run `systemctl start farmd` on {silent}: it then takes the revision by itself",
)
REVISION_LATE_NO_QUORUM = REVISION_LATE.variant(
    text=_LATE + ": this node has no majority of the voters", remedy="{remedy}"
)
MODULE_FILE_LATE = REVISION_LATE.variant(
    about="module {module}",
    text="its new module.toml is not in force yet",
    remedy="See `farmctl status`, then run `farmctl module change {module}`",
)
VOTERS_LATE = refusal("voters-not-in-force", "the cluster", "{achieved}, but {cause}", "{remedy}", raises=TimedOut)
REMOVED_VOTER_NEEDED = VOTERS_LATE.variant(
    about="new keys",
    text="this node still needs the vote of a node that was removed",
    remedy="Switch the removed node off. Then run `farmctl undrain NODE --alone` here, with this node's name",
)

# ---- upgrades ----

NODE_UPGRADE_FAILED = UPGRADE_FAILED.variant(
    about="the upgrade of {node}",
    text="it {state}",
    remedy="The nodes after it keep their version. See `journalctl -u farm-upgrade` on {node}",
    raises=FarmError,
)
UPGRADE_TIMED_OUT = refusal(
    "upgrade-timed-out",
    "the upgrade of {node}",
    "it has made no progress for {within_s:.0f} s",
    "See `journalctl -u farm-upgrade` on {node}",
    raises=TimedOut,
)

# ---- modules ----

MODULE_DID_NOT_START = MODULE_FAILED.variant(
    severity=Severity.REFUSAL,
    about="module {module}",
    text="{cause}",
    remedy="Fix that, then run `farmctl module start {module}`; see `farmctl logs {module}`",
    raises=FarmError,
)
MODULE_TIMED_OUT = refusal(
    "module-timed-out",
    "module {module}",
    "it is still {state} ({readiness}) after {within_s:g} s{waits_for:?, and waits: {waits_for}}",
    "See `farmctl status {module}`",
    raises=TimedOut,
)
MODULE_TIMED_OUT_WITH_REMEDY = MODULE_TIMED_OUT.variant(remedy="{remedy}")
MODULE_NOT_STOPPED = MODULE_TIMED_OUT.variant(
    text="it has not stopped within {within_s:g} s",
    remedy="End it with `farmctl module stop --force {module}`, then remove it again",
)
MIRROR_CHANGE_TIMED_OUT = refusal(
    "mirror-change-timed-out",
    "module {module}",
    "its mirror has not changed yet",
    "See `farmctl status {module}`",
    raises=TimedOut,
)
SWITCHOVER_CAME_BACK = refusal(
    "switchover-failed",
    "module {module}",
    "the swap to {peer} failed: {on_peer}",
    "The module runs on {me}. See `farmctl status`, and swap again when both replicas are in sync",
    raises=FarmError,
)
SWITCHOVER_DID_NOT_START = SWITCHOVER_CAME_BACK.variant(
    text="it did not start on {peer}: {cause}",
    remedy="{is_back:?The module runs here again}{here:?Here {here}}. Fix that on {peer}. If it is in a replicated "
    "file, fix it on {me}. Then run `farmctl --node {peer} module start {module}`",
)
SWITCHOVER_NOT_LEFT = refusal(
    "switchover-timed-out",
    "module {module}",
    "it is still on {me} after {within_s:g} s: {here}",
    "farmctl has not called the swap off. See `farmctl --node {me} status {module}`",
    raises=TimedOut,
)
SWITCHOVER_NOT_HEALTHY = SWITCHOVER_NOT_LEFT.variant(
    text="it is not healthy on {peer} after {within_s:g} s: {on_peer}; here {here}",
    remedy="See `farmctl --node {peer} status {module}`",
)
SWITCHOVER_NO_STANDBY_YET = SWITCHOVER_NOT_HEALTHY.variant(
    text="it runs on {peer}, but this replica is not in sync after {within_s:g} s: {on_peer}; here {here}"
)
DRILL_ENDED_BADLY = DRILL_FAILED.variant(about="the drill", text="{cause}", remedy="See `farmctl events {module}`")

# ---- standalone mirrors ----

MIRROR_SWITCHOVER_TIMED_OUT = SWITCHOVER_NOT_LEFT.variant(
    about="swap of {mirror}",
    text="the other node has not said that it is primary{cause:? ({cause})}",
    remedy="See `farmctl status {mirror}` there",
)
RESYNC_GOES_ON = refusal(
    "resync-goes-on",
    "resync of {mirror}",
    "it has not ended after {within_s:g} s",
    "It goes on: see `farmctl status {mirror}`",
    raises=TimedOut,
)
RESYNC_WITHOUT_PEER = refusal(
    "resync-waits-for-peer",
    "resync of {mirror}",
    "{cause}",
    "Start the other node: the resync then begins by itself",
    raises=TimedOut,
)
RESYNC_WITHOUT_PRIMARY = refusal(
    "resync-lost-primary",
    "resync of {mirror}",
    "this node is not primary any more ({why})",
    "See `farmctl status {mirror}`",
    raises=FarmError,
)
COMPARISON_FAILED = refusal("comparison-failed", "{command} of {mirror}", "{cause}", "Try again", raises=FarmError)
COMPARISON_WITHOUT_AGENT = COMPARISON_FAILED.variant(
    text="the mirror's agent ended meanwhile ({why})", remedy="Run `farmctl mirror start {mirror}`, then try again"
)
