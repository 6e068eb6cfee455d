# SPDX-License-Identifier: Apache-2.0
"""The short reasons of `farmd.status.diagnosis`, whose details are in the status; and farmctl's errors with exit 3."""

from farmd.base.errors import FarmError
from farmd.base.findings.finding import error, refusal, warning
from farmd.model.gaps import PLANNED_S


class Unhealthy(FarmError):
    """A command of farmctl worked, and found that the farm, this server or a mirror is not healthy."""

    code = "unhealthy"


_EVENTS = "See `farmctl events` for what happened"

MIRROR_UNUSABLE = error("mirror-unusable", "mirror {mirror}: {why}", _EVENTS, runbook="no-primary")
CLIENTS_UNSERVED = error("clients-unserved", "{why}", _EVENTS, runbook="clients-fail#some-clients-fail")
NO_VIEW = error("no-view", "the nodes have not agreed on who serves", _EVENTS, runbook="no-quorum")
NOT_LET_IN = NO_VIEW.variant(text="the other nodes have not let this node in yet")
NODE_NOT_UP = error("node-not-up", "{node} is {state}", _EVENTS, runbook="node-lost")
NODE_GONE = NODE_NOT_UP.variant(text="{node} has left the cluster")
SELF_GONE = NODE_NOT_UP.variant(text="this node takes no clients until it is back in the cluster")
SELF_WITHOUT_LEASE = NODE_NOT_UP.variant(text="this node has no lease", runbook="no-quorum")
NO_CLUSTER = error(
    "no-cluster",
    "nothing is protected while this server is in no cluster",
    "`farmctl init` makes it the first node of a cluster; `farmctl join` lets it into one",
    runbook="config-stuck#a-join-fails",
)
NODE_UNAVAILABLE = error(
    "node-unavailable", "{peer} gets no new clients of service {group} ({why})", _EVENTS, runbook="module-restarts"
)
NODE_UNATTENDED = NODE_UNAVAILABLE.variant(
    text="farmd does not run on {peer}, which keeps the clients of service {group}"
)
NODES_UNAVAILABLE = NODE_UNAVAILABLE.variant(text="no node can serve all of service {group} ({why})")
SERVICE_AT_RISK = warning(
    "service-at-risk", "service {group} is at risk: {why}", "See `farmctl status`", runbook="node-unhealthy"
)
NO_TAKEOVER = warning(
    "no-takeover",
    "if {peer} fails, no other node is sure to keep {group} running",
    "See `farmctl status`: a second node must serve it, or be ready to take it over by itself",
    runbook="node-unhealthy",
)
SERVICE_STOPPED = error(
    "service-stopped",
    "service {module} is stopped on all its nodes",
    "Run `farmctl module start {module}` on each of them, or `farmctl module remove {module}`",
    runbook="clients-fail#the-vip-is-silent",
)
MODULE_STOPPED = warning(
    "module-stopped",
    "module {module} is stopped on {server}",
    "Run `farmctl --node {server} module start {module}`",
    runbook="module-restarts",
)
SERVICE_DOWN = error(
    "service-down",
    "service {group} is down{ports:? at {ports}}",
    "See the problems in `farmctl status`, and `farmctl events`",
    runbook="clients-fail#the-vip-is-silent",
)
SERVICE_STARTING = warning(
    "service-starting",
    "service {group} is starting",
    f"Wait, or run `farmctl status --wait`. It counts as down when its clients have waited for {PLANNED_S:g} s",
    runbook="module-restarts",
)
SERVICE_MOVING = SERVICE_STARTING.variant(text="service {group} is being moved or restarted")
SERVICE_WAITS_FOR_MOVE = SERVICE_STARTING.variant(text="service {group} pauses while {moved} is moved or restarted")

# ---- a command of farmctl has found that something is not healthy ----

CLUSTER_UNHEALTHY = refusal(
    "cluster-unhealthy", "{subject}", "not healthy{waited:? after {waited}}: {cause}", "{remedy}", raises=Unhealthy
)
DOCTOR_FAILED = refusal(
    "server-unhealthy",
    "{me}",
    "{checks} failed",
    "Do what the lines with -> say, then run `farmctl doctor` again",
    raises=Unhealthy,
)
MIRRORS_NOT_IN_SYNC = refusal(
    "mirror-unhealthy",
    "mirror",
    "not in sync: {cause}",
    "See `farmctl status --verbose` on both nodes",
    raises=Unhealthy,
)
MIRROR_DISKS_UNHEALTHY = MIRRORS_NOT_IN_SYNC.variant(
    text="{mirrors:,}: a disk has trouble, or `verify` has found differences", remedy="See the line `trouble` above"
)
MIRRORS_NOT_READY = MIRROR_DISKS_UNHEALTHY.variant(text="{mirrors:,}: not ready for a failover")
RESYNC_HALTED = refusal("resync-halted", "resync of {mirror}", "{cause}", "Now {why}", raises=Unhealthy)
RESYNC_LACKS_ROOM = RESYNC_HALTED.variant(
    text="the other node's disk has no room for this replica",
    remedy="Make room there, or remove files here. The resync then goes on by itself",
)
VERIFY_FOUND_DIFFERENCES = refusal(
    "verify-failed",
    "mirror {mirror}",
    "{files}, {not_compared} could not be compared{unreadable:?; the primary's disk cannot read {unreadable} of them}",
    "{remedy}",
    raises=Unhealthy,
)
