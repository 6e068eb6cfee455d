# SPDX-License-Identifier: Apache-2.0
"""Why a change of the configuration is refused, and what `diff` and `apply` warn of."""

from farmd.base.errors import BadRequest, KernelError
from farmd.base.findings.catalogue.configuration import SAVED_EDIT_REMEDY
from farmd.base.findings.finding import refusal, warning

CHANGE_UNSERVES_GROUP = refusal(
    "change-unserves-group",
    "this change",
    "no node would serve {group}, as the others are drained, away or have weight 0",
    "See `farmctl status`, and first let another node serve",
    runbook="change-config",
)
TOO_FEW_VOTERS_LEFT = refusal(
    "change-loses-quorum",
    "this change",
    "without {gone} too few voters are left: a majority of them must agree to the change",
    "Remove running nodes one at a time, with `farmctl node remove`. For nodes that are gone for good or never "
    "existed, add --alone to `farmctl apply` or `remove`",
    runbook="add-remove-node",
)
TOO_MANY_NEW_VOTERS = TOO_FEW_VOTERS_LEFT.variant(
    text="with {new}, the nodes that answer now are not a majority of the {voters} voters",
    remedy="Take the new [[member]] tables out of farm.toml, and add each server with `farmctl invite`. If you set "
    "the new servers up by hand, add --alone",
)
NEW_VOTERS_AWAY = TOO_FEW_VOTERS_LEFT.variant(
    text="without {away}, the nodes that answer now are not a majority of the new voters",
    remedy="Bring {away} back first, or name other `voters` in farm.toml",
)
AGREEING_VOTERS_AWAY = TOO_FEW_VOTERS_LEFT.variant(
    text="without {away}, no majority of the voters can agree: a node that is removed or gets another number "
    "({unasked}) has no vote in that",
    remedy="Bring {away} back first. `farmctl node replace NODE` replaces a lost node",
)
RESTART_LOSES_QUORUM = TOO_FEW_VOTERS_LEFT.variant(
    text="{names} would leave the cluster and join again, and without {away} nobody would serve meanwhile",
    remedy="Bring {away} back first. To accept that pause, use `farmctl apply` or `rollback` with --alone",
)
SEVERAL_ROLE_CHANGES = refusal(
    "several-role-changes",
    "this change",
    "{changed} would leave the cluster at the same moment, to come back in another role",
    "Change one role at a time, each with its own `farmctl apply`. Begin with a witness that becomes a node",
    runbook="change-config",
)
VOTER_CHANGE_UNFINISHED = refusal(
    "voter-change-unfinished",
    "this change",
    "an earlier change of the voters has not ended, so the cluster still needs {gone}",
    "Try again when `farmctl status` shows the voters of farm.toml",
    runbook="config-stuck#a-change-is-stuck",
)
EDIT_DROPS_MEMBER = refusal(
    "unapplied-edit",
    "{path}",
    "it has an edit that nobody has applied. That edit would put {gone} out of the cluster",
    "`farmctl node remove NODE` takes a node out",
    runbook="change-config",
)
EDIT_MAKES_WITNESS = EDIT_DROPS_MEMBER.variant(
    text="it has an edit that nobody has applied. That edit would make a witness of {idle}",
    remedy="Drain that node, then run `farmctl apply`",
)
EDIT_ENDS_MIRROR = EDIT_DROPS_MEMBER.variant(
    text="it has an edit that nobody has applied. That edit would end the mirror of module {module}",
    remedy="If you mean that, run `farmctl module remove {module}`: it says which node has all data",
)
EDIT_LEAVES_FARM = EDIT_DROPS_MEMBER.variant(
    text="it has an edit that nobody has applied. That edit would take this node out of its cluster",
    remedy="If you mean it, make the edit again, and see `farmctl apply --dry-run`",
)
EDIT_HAS_OTHER_KEY = EDIT_DROPS_MEMBER.variant(
    about="{key_file}",
    text="it has a key that nobody has applied. With that key this node could not talk to the others",
    remedy="If the others have that key, put it back and run `farmctl node reload`; otherwise run "
    "`farmctl cluster rekey`",
)
EDIT_NOT_APPLIED = refusal(
    "edit-not-applied",
    "the last edit of {stem}",
    "it was NOT applied: farmd had put it aside as {aside}, and `farmctl events` says why",
    SAVED_EDIT_REMEDY,
    runbook="config-stuck#a-change-is-stuck",
)
NUMBER_TAKEN = refusal(
    "number-taken",
    "this change",
    "{node} would get the number {number}, which {owner} has now",
    "Write the old numbers again: they need not match the names",
)
MEMBER_RENUMBERED = refusal(
    "member-renumbered",
    "this change",
    "{node} would leave the cluster to get the number {number}, and {harm}",
    "Write the old number again, or {other_way}",
)
MEMBER_DROPPED = refusal(
    "member-dropped",
    "{path}",
    "it does not name {gone}, which would be out of the cluster at once",
    "Name all nodes; `farmctl node remove NODE` takes one out",
    runbook="add-remove-node",
)
MEMBER_WAS_REMOVED = refusal(
    "member-was-removed",
    "farm.toml",
    "it names {names}, which an earlier change has taken out of the cluster",
    "Take that [[member]] out, and run `farmctl cluster rekey`. To have the node back instead, add --alone",
    runbook="add-remove-node",
)
NODE_HAS_REPLICA = refusal(
    "node-has-replica",
    "node {node}",
    "module {module} has a replica of its data there",
    "Move that replica with `farmctl module change {module} --with NODE`, or remove the module. "
    "Or, if {node} is lost, run `farmctl node replace {node}`",
    runbook="add-remove-node",
)
KEY_NOT_IN_USE = refusal(
    "key-not-in-use",
    "{key_file}",
    "the nodes use another key now. They would lose contact during the change, and reset connections",
    "Copy the farm.key that is in use from another node to this one. For new keys, run `farmctl cluster rekey`",
    runbook="config-stuck#keys-are-exposed",
)
KEY_NOT_SHARED = KEY_NOT_IN_USE.variant(
    text="the other nodes still use the old key, so this node would drop out and reset its connections"
)
CHANGE_RESETS_CONNECTIONS = refusal(
    "change-resets-connections",
    "{path}",
    "this node would leave the cluster and join again, which resets its connections",
    "Run `farmctl drain NODE` first. To change all nodes at once, see `farmctl apply --dry-run` and `farmctl apply`",
    runbook="change-config",
)
WITNESS_HAS_CLIENTS = CHANGE_RESETS_CONNECTIONS.variant(
    text="it makes {node} a witness, which resets the connections there", remedy="Run `farmctl drain {node}` first"
)
ENGINE_WITHOUT_FARMD = refusal(
    "engine-without-farmd",
    "this change",
    "it needs new engines, but on {names} the engine runs and farmd does not answer",
    "Start farmd there, or switch that node off. Then apply the change again",
    runbook="config-stuck#a-change-is-stuck",
)
FARM_REMOVED_FROM_FILE = refusal(
    "farm-removed-from-file",
    "{path}",
    "it names no cluster any more, and this node is in one",
    "To take this node out of the cluster, run `farmctl node leave`, then move the file away",
)
RUN_DIRECTORY_READ_ONLY = refusal(
    "run-directory-read-only",
    "{folder}",
    "it is read-only, so farmd could not make its sockets when it starts again",
    "{remedy}",
    runbook="disk#a-failed-disk",
)
CONFIRMED_TOO_LATE = refusal(
    "change-undone",
    "the change",
    "the {confirm_s} s for confirming revision {number} are over, so farmd undoes it",
    "To have it again, run `farmctl rollback {number}`",
    runbook="change-config",
)
CHANGE_UNDONE = CONFIRMED_TOO_LATE.variant(text="{cause}, so farmd has undone it, except for new keys")
ONLY_MEMBERS_DIFFER = refusal(
    "nothing-to-roll-back",
    "revision {number}",
    "it differs only in nodes, their names or their addresses, and a rollback leaves those as they are",
    "If the change waits for `farmctl cluster confirm`, run that first. Correct a name or an address in "
    "farm.toml, and run "
    "`farmctl apply`. `farmctl node remove NODE` takes a node out",
)
ONLY_KEYS_DIFFER = ONLY_MEMBERS_DIFFER.variant(
    text="it differs only in its keys, and a rollback leaves those as they are",
    remedy="To undo an earlier change, name a revision of `farmctl history`",
)
UNDO_OF_NAMES = refusal(
    "cannot-be-undone",
    "this change",
    "to undo it, farmd would have to know whether {new} is a new name of {old}",
    "Apply the change of nodes without --confirm",
)
UNDO_INVALID = UNDO_OF_NAMES.variant(
    text="its undo keeps the new addresses and names, and would not be valid: {cause}",
    remedy="First apply only the new addresses and names, without --confirm",
)
UNDO_ENDS_MIRROR = UNDO_OF_NAMES.variant(
    text="its undo would take module {module} away, and the [[rule]] for its port would then serve two databases",
    remedy="Add the module without --confirm",
)
CHANGE_ENDS_MIRROR = refusal(
    "change-ends-mirror",
    "this change",
    "it would end the mirror of module {module}, and leave two replicas that know nothing of each other",
    "If modules/{module} is missing or edited here, copy it from another node. To end the mirror, then run `farmctl "
    "module remove {module}`: it says which node has all data",
)
CHANGE_DROPS_RUNNING_MIRROR = CHANGE_ENDS_MIRROR.variant(
    text="it would end the mirror of module {module}, whose application may run on {running} with nobody watching it",
    remedy="Run `farmctl module remove {module}`",
)
UNDO_REVIVES_MIRROR = CHANGE_ENDS_MIRROR.variant(
    text="it would end the mirror of module {module}, and no undo can bring that back",
    remedy="Run `farmctl module remove {module}`",
)
ROLLBACK_ENDS_MIRROR = CHANGE_ENDS_MIRROR.variant(
    about="rollback",
    text="it would take module {module} away, and leave two replicas of its data that know nothing of each other",
    remedy="If you mean that, run `farmctl module remove {module}`: it says which node has all data",
)
ROLLBACK_REVIVES_MIRROR = refusal(
    "rollback-revives-mirror",
    "rollback",
    "it would bring module {module} back, and farmd no longer knows which node has the right data",
    "Run `farmctl module add` on the node with the data",
)
PORT_UNTESTED = refusal(
    "port-untested",
    "{subject}",
    "if a firewall blocks UDP port {port} between the nodes, nobody would serve any more",
    "{remedy}",
)
PORT_CHANGE_WAITS = refusal(
    "port-change-waits",
    "this change",
    "it needs new engines, and the change to UDP port {port} still waits",
    "Take this edit out of farm.toml for now. `farmctl status` says what the port waits for. To give the port up, "
    "write `port = {old_port}` into farm.toml and run `farmctl apply`",
)
PORT_TAKEN = refusal(
    "port-taken",
    "UDP port {port}",
    "another program on {me} uses it",
    "Choose another `port` in farm.toml, or stop that program: `ss -ulnp` names it",
)
GATEWAY_DOES_NOT_ANSWER = refusal(
    "gateway-does-not-answer",
    "gateway {gateway}",
    "it does not answer on {interface}, so {me} would not serve without the other node",
    "Check `gateway` in farm.toml against `ip route`",
    runbook="tiebreaker",
)
VIP_TAKEN = refusal(
    "vip-taken",
    "VIP {vip}",
    "another host has it: {macs}",
    "Give an address that no host has, or first take it off that host",
)
VIP_INVALID = refusal(
    "vip-invalid", "VIP {vip}", "{cause}", "Give an address that a server could have", raises=KernelError
)
VIP_UNFILTERED = refusal(
    "vip-misses-filter",
    "VIP {vip}",
    "{me} has this VIP's network on {card}, but the filter is on {filtered}, so clients that come by {card} get no "
    "answer",
    'Name "{card}" in `interfaces` below [node] in farm.toml on {me}, beside {filtered}, and run '
    "`farmctl node reload`. Do the same on the other nodes",
    raises=KernelError,
)
ADDRESS_MISSING = refusal(
    "address-missing",
    "address {address}",
    "{me} does not have it, so no node could reach it there",
    "Correct its [[member]] in farm.toml. Or first give the node that address, or run `farmctl node leave {me}`",
    runbook="add-remove-node",
    raises=KernelError,
)
VIRTUAL_MAC_IN_USE = refusal(
    "virtual-mac-in-use",
    "virtual_mac {mac}",
    "{interface} of {me} has the address {own_mac}, so switches would bring all clients there",
    "Remove virtual_mac from farm.toml, or choose one that no host has. farmd also uses that address with its last "
    "bit flipped, so no host may have that one either",
    raises=KernelError,
)
INTERFACE_UNUSABLE = refusal("interface-unusable", "{subject}", "with this edit of [node], {cause}", "{remedy}")
SWITCH_DOES_NOT_FLOOD = refusal(
    "switch-does-not-flood",
    'delivery "{delivery}"',
    "frames for the virtual MAC do not reach {me}, so its clients would get no answer",
    'Let the switch flood {frames} to the ports of all nodes, or use delivery = "directed"',
    runbook="switches",
    raises=KernelError,
)
NO_SUCH_SERVICE = refusal(
    "no-such-service",
    "module {module}",
    'systemd on {me} knows no service "{unit}"',
    "Correct the name in {source}, or first install the service there",
)
ALREADY_MIRRORED = refusal(
    "already-mirrored",
    "{path}",
    "{cause}",
    "Stop the application. Run `farmctl mirror stop {mirror}` and `farmctl mirror remove {mirror}` on both nodes: "
    "the files stay. Then start the application where the mirror was primary, and add the module there",
    runbook="standalone-mirror",
)
FORMER_MIRROR_EXISTS = refusal(
    "former-mirror-exists",
    "module {module}",
    "{server} still has an earlier mirror of this name",
    "Try again when `farmctl status --verbose` on {server} no longer lists it. farmd removes the mirror of a removed "
    "module by itself; if this persists, see `farmctl events` there",
)
NOT_A_REPLICA_NODE = refusal(
    "not-a-replica-node",
    "first",
    "module {module} keeps no data on {node}",
    "Name one of its two nodes",
    raises=BadRequest,
)
DATA_NODE_AWAY = refusal(
    "replica-node-away",
    "module {module}",
    "{node} has the module's data, but does not answer",
    "Try again when it does",
)
REPLICA_NODE_AWAY = DATA_NODE_AWAY.variant(
    text="a new mirror needs both of its nodes, and {node} does not answer",
    remedy="Bring {node} back, then try again; nothing was changed",
)

# ---- what a change does beyond its text ----

NEW_PORT_MAY_WAIT = warning(
    "change-needs-port", "If a firewall blocks UDP port {port} between the nodes, this change waits", ""
)
NEW_PORT_MAY_STOP_FARM = NEW_PORT_MAY_WAIT.variant(
    text="If a firewall blocks UDP port {port} between the nodes, the cluster may stop serving"
)
OLD_STORE_NEEDED = warning(
    "change-needs-old-store",
    "Keep the old store running until this change is in force. That needs both nodes in the cluster",
    "",
)
NODES_REJOIN = warning(
    "change-restarts-engines",
    "These nodes leave the cluster and join again, so their connections are reset: {nodes:,}",
    "",
)
NODES_LEAVE = warning(
    "change-removes-nodes",
    "These nodes leave the cluster at once, so their connections are reset: {nodes:,}",
    "`farmctl node remove NODE` lets the connections end first",
)
DRAIN_DEADLINE_SHORTER = warning(
    "change-shortens-drain",
    "Warning: a drained node resets its connections {deadline_s:g} s after its drain began. That time may "
    "be past already, so connections may be reset within seconds",
    "`farmctl status` shows how many connections of moved clients each node still serves",
)
NEW_VIP_NEEDS_ROUTER = warning(
    "change-needs-router", "This node is in no network with {vips:,}: clients need a router to reach it", ""
)
SERVING_ENDS = warning("change-ends-serving", "Nobody will serve this any more, and its connections end: {ended:,}", "")
NEW_MIRROR_RESTARTS = warning(
    "change-begins-mirror",
    "If the application of {module} runs on {nodes:,}, it is stopped for the new mirror, which disconnects its clients",
    "",
)
WEIGHTS_REPLACED = warning(
    "change-replaces-weights",
    "This replaces weights from `farmctl node weight`. No undo restores them, but the following commands do",
    "{commands}",
)
NODE_TABLE_NOT_IN_FORCE = warning(
    "node-table-edited",
    "[node] has changed on {me}: {keys:,}. That is not in force",
    "`farmctl node reload` on that node is the command for a change of [node]",
)
NODE_TABLE_APPLIED = NODE_TABLE_NOT_IN_FORCE.variant(
    text="[node] has changed on {me}: {keys:,}. That comes into force with this change, and no undo takes it back"
)
UNDO_KEEPS_MEMBERS = warning(
    "undo-keeps-members", "The nodes keep their new addresses and names, even if nobody confirms this change", ""
)
UNDO_DROPS_RELOADS = warning(
    "undo-drops-reloads",
    "If nobody confirms this change, farmd also undoes earlier edits that were reloaded, not applied",
    "",
)
SERVICE_DROPPED = warning(
    "change-stops-service", "farmd stops the service {unit}: module {module} no longer names it", ""
)
DELIVERY_NEEDS_BALANCER = warning(
    "change-needs-balancer",
    'With delivery "external" clients get no answer unless a load balancer brings them to the nodes',
    "`status` cannot tell whether one does. `farmctl apply --confirm 60` takes the change back by itself",
)
DELIVERY_NEEDS_FLOODING = warning(
    "change-needs-flooding",
    'With delivery "{delivery}" clients get no answer unless the switch brings each frame to all nodes',
    "`farmctl apply --confirm 60` takes the change back by itself; `farmctl doctor --flood-test` tests the switch",
)
