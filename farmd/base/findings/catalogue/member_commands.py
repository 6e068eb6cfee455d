# SPDX-License-Identifier: Apache-2.0
"""Why a command about a member is refused: drain, weight, leave, join, the tiebreaker."""

from farmd.base.errors import NotPermitted, PeerError
from farmd.base.findings.finding import refusal

NOT_IN_A_CLUSTER = refusal(
    "not-in-a-cluster",
    "{me}",
    "this server is not in a cluster",
    "Run this on a node of one; there `farmctl invite` prints the line that lets this server in. `farmctl init` "
    "begins a new cluster",
)
HAS_LEFT = refusal("has-left", "{me}", "this node has left the cluster", "`farmctl undrain {me}` brings it back")
NODE_IS_WITNESS = refusal("node-is-witness", "node {node}", "it is a witness and serves nothing", "Name a serving node")
CANNOT_CALL_BACK = refusal(
    "cannot-call-back",
    "node {node}",
    "it has left the cluster, and cannot be called back: {cause}",
    "Unless it boots now, switch {node} on, or restart farmd there. It then takes clients again",
    runbook="node-lost",
    raises=PeerError,
)
ALONE_ONLY_LOCALLY = refusal(
    "alone-only-locally",
    "{node} alone",
    "only that node itself takes this command",
    "Run it on {node}, or run `farmctl --node {node} undrain {node} --alone`",
    runbook="no-quorum",
)
WEIGHT_HAS_NO_EFFECT = refusal(
    "weight-has-no-effect",
    "weight",
    "all clients of {groups} go to one node, whatever the weights",
    "To move them, run `farmctl drain NODE` or `farmctl switchover MODULE`",
)
COMMAND_TAKEN_BACK = refusal(
    "command-taken-back",
    "{subject}",
    "other nodes have stopped serving at the same moment, so farmd has taken this command back",
    "See `farmctl status`, then give one command after the other",
)
COMMAND_OVERTAKEN = refusal(
    "command-overtaken",
    "the command `{command}`",
    "it did not take effect: somebody gave another command at the same moment, or the engine has restarted",
    "See `farmctl status`, then give the command again if you still want it",
)
NO_VIEW_YET = refusal(
    "no-view-yet",
    "{action}",
    "this node is not in the cluster yet, so it cannot know who else would serve",
    "Run `farmctl status --wait`, then try again",
)
LAST_NODE = refusal(
    "last-serving-node",
    "{action}",
    "no other node would serve {group}, so its clients would get no answer",
    "{remedy}",
    runbook="reboot",
)
LAST_NODE_LEAVES = LAST_NODE.variant(about="leave of {me}", remedy="{remedy}, or use --force")
LAST_NODE_AWAY = LAST_NODE.variant(
    about="drain {node}",
    text="it is away, so drained nodes serve {group} in its place. After this drain nobody would",
    remedy="First end another drain with `farmctl undrain NODE`, or use --force",
)
LAST_UNDRAINED_NODE = LAST_NODE.variant(
    about="drain {node}",
    text="only drained nodes could serve {group}, so they would all get new clients again",
    remedy="First end another drain with `farmctl undrain NODE`, or fix what `farmctl status` shows, or use --force",
)
ONLY_DRAINED_WEIGHTS = LAST_NODE.variant(
    about="a weight for {node}",
    text="no node would serve {group}, as all nodes with a weight would be drained",
    remedy="First run `farmctl undrain {node}`",
)
UNSERVED_AFTER_UNDO = refusal(
    "unserved-after-undo",
    "{action}",
    "if nobody confirms the last change of the configuration, farmd undoes it. Then no node would serve "
    "{group}, as the others are drained, away or have weight 0",
    "First run `farmctl cluster confirm`, or `farmctl rollback`{may_force:?, or use --force}",
    runbook="change-config",
)
LEAVE_CALLED_OFF = refusal(
    "leave-called-off", "leave of {me}", "somebody has run `farmctl undrain`", "If it should leave, run this again"
)
WOULD_LOSE_QUORUM = refusal(
    "would-lose-quorum",
    "leave of {me}",
    "{staying} of {voters} voters would stay, but {majority} must agree, so nobody would serve",
    "{remedy}",
    runbook="reboot",
)
TIEBREAKER_NEEDED = WOULD_LOSE_QUORUM.variant(
    text="{unreachable}, so the other node could not go on alone, and nobody would serve",
    remedy="Fix that first (see `farmctl status`), or use --force",
)
VERSION_DIFFERS = refusal(
    "version-differs",
    "the new server",
    "it has farmd {theirs}, the cluster has {ours}",
    "Install the same version on it",
    runbook="config-stuck#a-join-fails",
)
TOKEN_INVALID = refusal(
    "token-invalid",
    "the token",
    "it was used already, is mistyped, or is older than ten minutes",
    "Get another one with `farmctl invite` on a node of the cluster",
    runbook="config-stuck#a-join-fails",
    raises=NotPermitted,
)
ALREADY_A_MEMBER = refusal(
    "already-a-member",
    "the new server",
    "{node} with {address} is in the cluster already",
    "Give the new server another name (`hostnamectl hostname NAME`) or address; if {node} is lost, run `farmctl "
    "node replace {node}` on another node",
    runbook="config-stuck#a-join-fails",
)
CLUSTER_FULL = refusal(
    "cluster-full", "{name}", "a cluster has room for {most} nodes", "First run `farmctl node remove NODE`"
)
NO_VOTE_FOR_OLD_KEYS = refusal(
    "no-vote-for-old-keys",
    "this node",
    "the cluster has newer keys, so this node is out and gets no vote",
    "Let it join again: see `farmctl node replace`. If both nodes say so, delete the vote in the store",
    runbook="node-lost#an-old-node-returns",
)
TIEBREAKER_UNUSABLE = refusal(
    "tiebreaker-unusable",
    "the store {place}",
    "{server} cannot use it: {cause}",
    "Both nodes must reach it: see its address, the firewall, and the credentials in {credentials}",
    runbook="tiebreaker",
)
TIEBREAKER_UNSAFE = refusal(
    "tiebreaker-unsafe",
    "the store {place}",
    "it does not honour conditional writes, so it could give its vote to both nodes",
    "Update the store's software, or choose another store",
    runbook="tiebreaker",
)
