# SPDX-License-Identifier: Apache-2.0
"""Findings about the configuration and its keys: files that are not in force, and changes that are refused."""

from farmd.base.findings.finding import Severity, error, warning

SAVED_EDIT_REMEDY = (
    "That copy may lack later changes. Copy only the lines that you still want from it, and delete it. "
    "Then check with `farmctl apply --dry-run`, and {verb} again"
)
_PORT_FIRST = "First finish the change of `port`, or give it up: see the warning about that port"

# ---- files that are not in force ----

CONFIG_DIFFERS = error(
    "config-differs",
    "{me} has a different configuration than the one in force: it takes no new clients",
    "After `farmctl apply` the nodes exchange the files by themselves, so first wait a minute. Unless this node "
    "was removed, copy farm.toml and the key from {sources:,}, but keep this node's own [node] table. "
    "Then run `farmctl node reload`",
    runbook="config-stuck#a-change-is-stuck",
)
CONFIG_DIFFERS_IN_PORT = CONFIG_DIFFERS.variant(remedy=_PORT_FIRST)
PEER_CONFIG_DIFFERS = CONFIG_DIFFERS.variant(
    severity=Severity.WARNING,
    text="{peer} lacks the configuration that is in force: it takes no new clients",
    remedy="If this lasts, see `farmctl status` on {peer}",
)

_PENDING = "farm.toml or the hash key of {newer:,} is not in force: "
CONFIG_PENDING = warning(
    "config-pending",
    _PENDING + "other nodes have a different one",
    "Run `farmctl apply` on {first}; it copies farm.toml and the key to {older:,}. If you have done that, see "
    "`farmctl status` on those. To take the edit back instead, correct the file and run `farmctl node reload` on each "
    "node that has read it",
    runbook="config-stuck#a-change-is-stuck",
)
CONFIG_PENDING_APPLIED = CONFIG_PENDING.variant(
    remedy="The change is applied. If this lasts, see `farmctl status` on {older}"
)
CONFIG_PENDING_NO_FARMD = CONFIG_PENDING.variant(
    remedy="Run `systemctl start farmd` on {stopped}: it fetches what `farmctl apply` has changed"
)
CONFIG_PENDING_PORT = CONFIG_PENDING.variant(
    text=_PENDING + "not all nodes answer each other on UDP port {port}", remedy=_PORT_FIRST
)
CONFIG_PENDING_PORT_ELSEWHERE = CONFIG_PENDING_PORT.variant(
    remedy="All nodes have answered {me} on that port. See `farmctl status` on {older}: it says what is missing"
)

REVISION_NOT_TAKEN = warning(
    "revision-not-taken",
    "{peer} cannot take the newest revision of the configuration: {cause}",
    "Fix that on {peer}: it then takes the revision by itself. If the error is in the revision, correct it on "
    "another node and run `farmctl apply`",
    runbook="config-stuck#a-change-is-stuck",
)
EDIT_PUT_ASIDE = warning(
    "edit-put-aside",
    "an edit is not in force: farmd has put it aside as {file}, and `farmctl events` says why",
    SAVED_EDIT_REMEDY,
    runbook="config-stuck#a-change-is-stuck",
)

# ---- changes that wait for a confirmation ----

CHANGE_UNCONFIRMED = warning(
    "change-unconfirmed",
    "farmd undoes the last change of the configuration in {left_s} s",
    "Keep it with `farmctl cluster confirm`, or take it back now with `farmctl rollback`",
    action="confirm",
    runbook="config-stuck#a-change-is-stuck",
)
CHANGE_UNCONFIRMED_STAYS = CHANGE_UNCONFIRMED.variant(
    text="the last change of the configuration waits {left_s} s more for its confirmation",
    remedy="Run `farmctl cluster confirm`: new names, addresses and keys stay in any case",
)
UNDO_STUCK = error(
    "undo-stuck",
    "the undo of the unconfirmed change is stuck on {late}, so that change is still in force on all nodes",
    "See `farmctl status` on {late}: make room on a full disk there, and start farmd if it does not answer. "
    "The undo then goes on by itself",
    runbook="config-stuck#a-change-is-stuck",
)
UNDO_STUCK_NO_FARMD = UNDO_STUCK.variant(
    remedy="Run `systemctl start farmd` on {stopped}. The undo then goes on by itself"
)
UNDO_STUCK_HERE = UNDO_STUCK.variant(
    text="this node should have undone the unconfirmed change {late_s} s ago, and has not",
    remedy="See `farmctl events` for the cause, such as a full disk. Fix that: the undo then goes on by itself",
)

# ---- keys and certificates ----

KEYS_DIFFER = error(
    "keys-differ",
    "this node or another one is out of the cluster: {cause}",
    "If the others work together without this node, run `farmctl node leave` here and move farm.toml away. "
    "Then run here the line that `farmctl invite` prints on a node of the cluster. "
    "If only the other node was away while the keys changed, run `farmctl node replace` with its name",
    runbook="node-lost#an-old-node-returns",
)
CERTIFICATE_MISMATCH = error(
    "certificate-mismatch",
    "the node at {peer}'s address has a certificate for another address",
    "If {peer}'s address has changed, compare `farmctl history` here and there: one node lacks that change. "
    'Otherwise write name = "{peer}" below [node] in its farm.toml, and restart farmd there',
    runbook="config-stuck#a-change-is-stuck",
)
REKEY_UNFINISHED = warning(
    "rekey-unfinished",
    "a change of the cluster's keys is unfinished: the old keys still work",
    "If `farmctl node remove`, `node replace` or `cluster rekey` still runs, wait. "
    "Otherwise run `farmctl cluster rekey`",
    runbook="config-stuck#keys-are-exposed",
)
KEYS_EXPOSED = warning(
    "keys-exposed",
    "farm.toml no longer has {former}, which may still know the cluster's keys",
    "Run `farmctl cluster rekey`",
    runbook="config-stuck#keys-are-exposed",
)
KEY_FILE_MISSING = warning(
    "key-file-missing",
    "{file} is missing: `farmctl apply` and `reload` fail on {me}",
    "Copy it from another node. Or run `systemctl restart farmd`: farmd restores the files that it had",
    runbook="config-stuck#a-change-is-stuck",
)
_ENDS = "ends {days:?in {days} days}{has_ended:?now, or has ended}"
AUTHORITY_EXPIRES = warning(
    "authority-expires",
    f"the certificate of the cluster's authority {_ENDS}; then nodes refuse each other's commands",
    "Run `farmctl cluster rekey`",
    runbook="watch#the-console",
)
CONSOLE_CERTIFICATE_EXPIRES = warning(
    "console-certificate-expires",
    f"the certificate that this node's console shows to browsers that use a host name {_ENDS}",
    "Give it another one with `farmctl cluster certificate`",
    runbook="watch#the-console",
)
