# SPDX-License-Identifier: Apache-2.0
"""The outages that only a person can end, and why `farmctl recover` does not go on."""

from farmd.base.errors import BadRequest, FarmError, NotFound, TimedOut
from farmd.base.findings.catalogue.members import NO_LEASE
from farmd.base.findings.finding import error, refusal

_RECOVER = "`farmctl recover`: it says what would be lost, and asks before it acts"
_START_OR_RECOVER = "Start {absent}, which loses nothing. If you cannot, run " + _RECOVER

# ---- outages. Each stands for the problems that follow from it: see `farmd.status.diagnosis.outages` ----

NO_QUORUM = NO_LEASE.variant(
    text="no quorum: {left} cannot serve without {away}",
    remedy="Start {away}, or fix the network: service then resumes by itself. If you cannot, run " + _RECOVER,
)
ONLY_STALE_REPLICA = error(
    "no-current-replica",
    "{module} has no primary: the replica on {holders} is stale, and {absent} has newer data",
    _START_OR_RECOVER,
    runbook="no-primary#a-stale-replica",
)
ONLY_HALF_SYNCED_REPLICA = ONLY_STALE_REPLICA.variant(
    text="{module} has no primary: {absent} was lost before it had resynced the replica on {holders}"
)
ONLY_NEW_REPLICA = ONLY_STALE_REPLICA.variant(
    text="{module} has no primary: the replica on {holders} is new or restored, and {absent} is away"
)
ONLY_RESTORED_REPLICA = ONLY_STALE_REPLICA.variant(
    text="{module} has no primary: {holders} was restored to an earlier moment, and {absent} is away",
    runbook="no-primary#a-node-was-restored-from-a-snapshot",
)
ONLY_UNCONFIRMED_REPLICA = ONLY_RESTORED_REPLICA.variant(
    text="{module} has no primary: {holders} has booted, and only {absent} can confirm that its replica is current"
)
NO_CURRENT_REPLICA = ONLY_STALE_REPLICA.variant(
    text="{module} has no primary: neither replica is known to have all its data", remedy="Run " + _RECOVER
)
ONLY_NEW_REPLICAS = ONLY_STALE_REPLICA.variant(
    text="{module} has no primary: both replicas are new or restored, so you must say which has the right files",
    remedy="Run `farmctl recover`, or `farmctl node promote {module} --accept first` on the node with the right files",
    runbook="no-primary",
)
RECORDS_LOST = error(
    "records-lost",
    "{module} has no primary: the voters have lost their record of which replica is the newest",
    "{absent:?Start {absent} if you can. }Run " + _RECOVER,
    runbook="no-primary",
)
VOTES_LOST = RECORDS_LOST.variant(text="nobody serves: too many voters have lost their records ({voters:,})")
RESTORE_UNFINISHED = error(
    "restore-unfinished",
    "{module} does not start on this node while a backup is being restored",
    "Restore the backup into {directories} on {primary}. Then run `farmctl recover --restored {module}`",
    runbook="backup-restore",
)
SPLIT_BRAIN_REMEDY = "Run `farmctl recover`: it shows both replicas, and asks which to keep"

# ---- what only a person can say ----

REPLICA_NOT_CHOSEN = refusal(
    "replica-not-chosen",
    "{module}",
    "only you can say whose files count",
    "Look at them, and run `farmctl recover` with {options}."
    "{may_restore:? To use a backup instead, add `--restore {module}`}",
    runbook="no-primary#recover-from-an-outage",
)

# ---- what must be mended first ----

MISSING_NODE_RUNS = refusal(
    "cannot-recover",
    "{node}",
    "it sends no heartbeats, but it is not off: it answers on another port",
    "Run `farmctl status` there. Fix the network or undrain it, or else switch it off",
    runbook="no-primary#recover-from-an-outage",
)
NODE_NOT_ASKED = MISSING_NODE_RUNS.variant(
    text="it is on, but does not say what it has",
    remedy="Start farmd and farm-web there, or switch it off. Then run `farmctl recover` again",
)
ONLY_WITNESSES_LEFT = MISSING_NODE_RUNS.variant(
    about="the cluster",
    text="only a witness is left, which has no data and cannot serve",
    remedy="Start a node. If all are lost, run `farmctl cluster backup FILE` here, and see "
    "`farmctl help all-nodes-lost`",
)
NO_REPLICA_LEFT = MISSING_NODE_RUNS.variant(
    about="{module}",
    text="its replicas are on {nodes}, and both are away",
    remedy="Start one of them. If both are lost, put a new server in with `farmctl node replace NODE --force`, and run "
    "`farmctl recover --restore {module}`",
)
REPLICA_UNUSABLE = NO_REPLICA_LEFT.variant(
    text="the replica on {node} cannot be used: {cause}",
    remedy="Fix that, or switch {node} off to go on without it. Then run `farmctl recover` again",
)
REPLICAS_NOT_CONNECTED = NO_REPLICA_LEFT.variant(
    text="{nodes} are both up, but their replicas have no connection, so they cannot be compared",
    remedy="Open the mirror's TCP port between them: `farmctl status {module}` names it",
)
RECORD_NEEDS_ALL_VOTERS = NO_REPLICA_LEFT.variant(
    text="too many voters have lost their records, and a new record needs every voter",
    remedy="Start {away}, or put in a new server with `farmctl node replace NODE`. Then run `farmctl recover` again",
)
RECORD_UNREACHABLE = NO_REPLICA_LEFT.variant(
    text="its tiebreaker cannot be asked: {cause}",
    remedy="Bring it back. If a store is lost for good, name another with `farmctl cluster tiebreaker STORE --alone`. "
    "Then run `farmctl recover` again",
)
STILL_DOWN = refusal(
    "still-down",
    "recover",
    "nobody serves {services}{cause:?: {cause}}",
    "{remedy}{modules:?. If its files are damaged, run `farmctl recover --restore MODULE`}",
    runbook="no-primary#recover-from-an-outage",
    raises=TimedOut,
)
RECOVERY_STUCK = STILL_DOWN.variant(
    text="the same steps are needed again and again", remedy="See `farmctl status` and `farmctl events`"
)

# ---- wrong usage ----

NOTHING_TO_RECOVER = refusal(
    "not-recoverable-here",
    "recover",
    "this node takes no part in a cluster",
    "Run it on a node that does. After `node leave`, run `farmctl undrain NODE`. If all nodes are lost, first run "
    "`farmctl cluster restore FILE`. For a standalone mirror, use `farmctl node promote`",
    runbook="no-primary#recover-from-an-outage",
)
RESTORE_OF_SERVED_MODULE = NOTHING_TO_RECOVER.variant(
    about="--restore {module}",
    text="it serves clients",
    remedy="Restore it on its primary, as `farmctl help backup-restore` describes",
)
UNKNOWN_NAME = refusal(
    "unknown-in-recovery",
    "{option} {name}",
    "that is no {what}",
    "{known:?Name one of {known:,}. }See `farmctl recover --dry-run`",
    raises=NotFound,
)
OPTIONS_CONTRADICT = refusal(
    "bad-recovery-option", "{options}", "they contradict each other", "Give one of them", raises=BadRequest
)
KEEP_MALFORMED = OPTIONS_CONTRADICT.variant(
    about="--keep {word}", text="that is not MODULE=NODE", remedy="Write it like `--keep postgresql=node2`"
)
LAST_WRITE_UNKNOWN = refusal(
    "last-write-unknown",
    "mirror {mirror}",
    "the times of its files cannot be read: {cause}",
    "See `farmctl status {mirror}`",
    raises=FarmError,
)
