# SPDX-License-Identifier: Apache-2.0
"""Findings about the members of the cluster: who is there, who votes, who has a lease."""

from farmd.base.errors import KernelError
from farmd.base.findings.finding import Severity, error, refusal, warning

# ---- this node's lease ----

FARM_NOT_STARTED = error(
    "farm-not-started",
    "a new cluster serves as soon as all its nodes have started; not heard yet: {unheard:,}",
    "If the cluster runs already, add {me} there first: put its [[member]] into farm.toml on a node that serves, and "
    "run `farmctl apply` there. If the cluster is new, start farmd on all nodes. To begin without one, take it out of "
    "farm.toml on the others, and run `farmctl node reload` on each. After `farmctl cluster restore`, run "
    "`farmctl recover`",
    runbook="config-stuck#a-join-fails",
)

_MAJORITY = "It must hear more than half of the voting nodes: `farmctl status` shows which it does not hear"
_LOSS = "{mirrors:?. With that command, all that was written to {mirrors} without {me} is lost}"
NO_LEASE = error(
    "no-lease",
    "{me} serves nobody, as it has no lease: {filters:?its filter accepts nothing}{balanced:?its health URLs say 503}",
    _MAJORITY,
    runbook="no-quorum",
    events=("lease.lost",),
)
NO_LEASE_VOTERS_AWAY = NO_LEASE.variant(
    remedy="Start {away}, or fix the network. Only if they are off for good, run `farmctl undrain {me} --alone`: "
    "if they run, clients are served twice" + _LOSS,
    action="alone",
)
NO_LEASE_VOTER_REMOVED = NO_LEASE.variant(
    remedy=_MAJORITY
    + ". If it hears all, it waits for the vote of a removed node: run `farmctl undrain {me} --alone`"
    + _LOSS,
    action="alone",
)
NO_LEASE_JUST_STARTED = NO_LEASE.variant(
    remedy="Wait: {me} has just started{away:?, and has not heard {away} yet}. Look again in {within_s} s at the latest"
)
NO_LEASE_HELD_DOWN = NO_LEASE.variant(
    remedy="Wait: {serving} will let this node in within {within_s} s. Recent failures add to the wait"
)
NO_LEASE_UNREACHABLE = NO_LEASE.variant(
    remedy="Fix what keeps clients from reaching this node: only then can {serving} let it in"
)
NO_LEASE_OTHER_CONFIG = NO_LEASE.variant(
    remedy="Give this node the configuration that is in force: only then can {serving} let it in"
)

SERVES_ALONE = warning(
    "serves-alone",
    "{me} serves alone; if only the link broke, the other node serves, too",
    "Bring the peer or the link to it back, or add a witness and use profile exclusive",
    runbook="node-lost",
)
SERVES_ALONE_PEER_JOINS = SERVES_ALONE.variant(remedy="Wait: the other node is back, and is let in soon")

# ---- the states of members ----

NODE_FAILED = error(
    "node-failed",
    "{node} is failed",
    "Check that {node} is on and that farmd runs there, that its farm.toml has this node's address and cluster name, "
    "and that no firewall blocks UDP port {port} between the nodes. If it is gone for good, let another server join",
    runbook="node-lost",
    events=("member.failed",),
)
NODE_LOST = NODE_FAILED.variant(
    text="{node} is gone, and the cluster does without it",
    remedy="It takes its place again when it is back. If it never will be: farmctl node remove {node}",
    severity=Severity.WARNING,
)
NODE_UNSEEN = warning("node-unseen", "{node} is unseen", NODE_FAILED.remedy, runbook="node-lost")
NODE_JOINING = warning(
    "node-joining",
    "{node} is joining",
    "Wait. If this lasts, run `farmctl status` on {node}: it says what keeps it out",
    runbook="config-stuck#a-join-fails",
)
NODE_LEFT = warning(
    "node-left",
    "{node} has left the cluster: by a command, at a shutdown, or because its farmd had stopped",
    "It comes back when it boots, or with `farmctl undrain {node}`"
    "{is_spare:?. To do without it: farmctl node remove {node}}",
    runbook="node-lost",
)
NODE_UNHEARD = warning(
    "node-unheard",
    "{me} does not hear {node}, but other nodes do, so {node} serves",
    "Find out what blocks UDP port {port} from there to here",
    runbook="node-lost",
)
NODE_LEAVING = warning(
    "node-leaving",
    "{node} leaves the cluster when its last connection ends, or its time is up",
    "Wait. Unless it shuts down, `farmctl undrain {node}` keeps it in the cluster",
    action="ready",
    runbook="reboot",
)
SELF_LEAVING = NODE_LEAVING.variant(
    text="{me} leaves the cluster when {modules:?its modules have moved}{connections:?its last connection ends}, "
    "in {within_s} s at the latest",
    remedy="Wait. Unless it shuts down, `farmctl undrain {me}` keeps it in the cluster",
)
SELF_LEFT = NODE_LEFT.variant(text="this node has left the cluster", remedy="`farmctl undrain {me}` brings it back")
NODE_DRAINED = warning(
    "node-drained",
    "{node} is drained, so it takes no new clients",
    "`farmctl undrain {node}` ends the drain",
    action="ready",
    runbook="reboot",
)
NODE_UNREACHABLE = error(
    "node-unreachable",
    "clients cannot reach {node}, so it has handed them over",
    "Look at its cable and switch port; `farmctl status` there says what else is wrong",
    runbook="node-unhealthy",
)

NODE_CLONED = warning(
    "node-cloned",
    "{address} sends as {peer}, which has {addresses} in farm.toml: it is ignored. "
    "It may be a clone or a replay of heartbeats, or that address in farm.toml is wrong",
    "If it is the real node, correct its address in this node's farm.toml and run `farmctl apply` here. "
    "If it is a clone, switch it off, or run `systemctl disable --now farmd farm-engine` there",
    runbook="node-lost#an-old-node-returns",
    events=("member.cloned",),
)
NODE_REMOVED = error(
    "node-removed",
    "this node is out of the cluster, which has newer keys: it serves nobody",
    "To join again, move farm.toml away. Then run the line that "
    "`farmctl invite` or `farmctl node replace` prints on a node of the cluster. "
    "To stay out, run `farmctl node uninstall --purge`",
    runbook="node-lost#an-old-node-returns",
    explains_all=True,
    events=("cluster.locked-out",),
)

# ---- voters ----

_NOT_IN_FORCE = "the voters of farm.toml are not in force: the cluster still needs a majority of {needs}"
VOTERS_CHANGING = error(
    "voters-changing",
    _NOT_IN_FORCE,
    "If this lasts, see `farmctl status` on each node. Switch no node off until it has ended",
    runbook="config-stuck#a-change-is-stuck",
    nodes_in="away",
)
VOTERS_CHANGING_UNWRITTEN = VOTERS_CHANGING.variant(
    text=_NOT_IN_FORCE + ", because the new list has not been written on {late}",
    remedy="Fix what `farmctl status` and `farmctl events` say on {late}. Switch no node off until then",
)
VOTERS_CHANGING_AWAY = VOTERS_CHANGING.variant(severity=Severity.WARNING, remedy="Bring {away} back")

NO_SPARE_VOTE = warning(
    "no-spare-vote",
    "the cluster lacks the vote of {away}: if one more voter fails, all nodes stop serving",
    "Start the missing nodes, or run `farmctl undrain NODE` for one that has left. "
    "`farmctl node remove NODE` takes out a node that does not exist",
    runbook="node-lost",
    nodes_in="away",
)
NO_SPARE_VOTE_FOR_MIRROR = NO_SPARE_VOTE.variant(severity=Severity.ERROR)

ONE_VOTER = warning(
    "too-few-voters",
    "{voters} is the only voter: if it fails, all nodes stop serving",
    "Name at least three nodes in `voters` in farm.toml, and run `farmctl apply`",
    runbook="tiebreaker",
    action="voters",
)
ONE_VOTER_OF_TWO = ONE_VOTER.variant(
    remedy="Take `voters` out of farm.toml, and run `farmctl apply`. Then see `farmctl cluster tiebreaker`"
)
TWO_VOTERS = ONE_VOTER.variant(
    text="only {voters} vote: if one of them fails, all nodes stop serving",
    remedy="Add a third server, such as {other}, to `voters` in farm.toml, and run `farmctl apply`",
)
NO_TIEBREAKER = warning(
    "no-tiebreaker",
    "the two nodes have no tiebreaker: if one node fails, the other stops serving, too",
    "Choose a store for that with `farmctl cluster tiebreaker`, or let a third server join. Or set `gateway` and "
    '`profile = "available"` in farm.toml, at the risk that both serve when they lose contact',
    runbook="tiebreaker",
    action="third-vote",
)
NO_TIEBREAKER_WITHOUT_GATEWAY = NO_TIEBREAKER.variant(
    remedy="Choose a store for that with `farmctl cluster tiebreaker`, or let a third server join"
)

# ---- the tiebreaker of two servers: a store, or the gateway ----

TIEBREAKER_DOWN = error(
    "tiebreaker-down",
    "no tiebreaker: if the other node fails now, this one stops serving, too. {cause}",
    "Fix that. While both nodes run, you can also choose another store with `farmctl cluster tiebreaker`",
    runbook="no-quorum#the-tiebreaker-is-down",
    action="third-vote",
)
TIEBREAKER_DOWN_ALONE = TIEBREAKER_DOWN.variant(
    text="no tiebreaker: alone, this node serves only while it writes to the store. {cause}"
)

TIEBREAKER_MOVING = warning(
    "tiebreaker-moving",
    "the tiebreaker is still the old store {store}",
    "Keep that store running. The change comes into force when both nodes are in the cluster, and have it",
    runbook="no-quorum#the-tiebreaker-is-down",
)
_UNCONFIRMED = "the tiebreaker is moving to another store, and the other node has not confirmed that"
TIEBREAKER_MOVING_UNCONFIRMED = TIEBREAKER_MOVING.variant(
    text=_UNCONFIRMED + ". Until then the store gives {me} no vote",
    remedy="This ends when both nodes run with the same farm.toml. If it lasts, run `farmctl apply --dry-run` on both",
)
TIEBREAKER_MOVING_ALONE = TIEBREAKER_MOVING.variant(
    severity=Severity.ERROR,
    text="{me} does not go on alone: " + _UNCONFIRMED,
    remedy="Bring the other node back. If you are sure that it is off, run `farmctl undrain {me} --alone`",
    action="alone",
)

_SILENT_GATEWAY = "the gateway {gateway} does not answer on {interface}"
GATEWAY_UNREACHABLE = warning(
    "gateway-unreachable",
    _SILENT_GATEWAY + ": if the other node fails, {me} stops serving, too",
    "Check `gateway` in farm.toml against `ip route`, then the router and the cable of {me}",
    runbook="no-quorum#the-tiebreaker-is-down",
)
GATEWAY_UNREACHABLE_ALONE = GATEWAY_UNREACHABLE.variant(
    severity=Severity.ERROR, text="{me} does not go on without the other node, because " + _SILENT_GATEWAY
)

QUORUM_IS_THERE = refusal(
    "quorum-is-there", "{me} alone", "that is not needed: a majority of the voters is there", "See `farmctl status`"
)
BALLOTS_NOT_RAISED = refusal(
    "ballots-not-raised",
    "the primary records",
    "{cause}",
    "Then run this again",
    runbook="no-quorum",
    raises=KernelError,
)
WAITS_AFTER_BOOT = error(
    "waits-after-boot",
    "{me} has not heard {others} since its boot, so it serves nobody: it may have been removed while it was off",
    "Start {others}. If that cannot be, and {me} is still in the cluster, run `farmctl undrain {me} --alone`",
    runbook="no-quorum",
)
