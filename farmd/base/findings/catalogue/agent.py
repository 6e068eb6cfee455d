# SPDX-License-Identifier: Apache-2.0
"""What a mirror's agent finds wrong, and why it refuses a command or its keys."""

from farmd.base.errors import BadRequest, DaemonUnreachable, FarmError, KernelError, PeerError, Refused, TimedOut
from farmd.base.findings.catalogue.replica import SEE_LOG
from farmd.base.findings.finding import Severity, error, refusal, warning

AGENT_STOPPED = refusal(
    "agent-stopped", "the command", "this node was stopped meanwhile", "See `farmctl status --verbose` on both nodes"
)
AGENT_DOES_NOT_RUN = AGENT_STOPPED.variant(
    about="the mirror's agent",
    text="it does not run",
    remedy="See `farmctl status --verbose`",
    raises=DaemonUnreachable,
)
UNKNOWN_CALL = refusal(
    "unknown-call", "the mirror's agent", "it does not know {what}", "Restart the mirror on this node", raises=FarmError
)
COMMAND_TIMED_OUT = refusal(
    "command-timed-out",
    "{command}",
    "it is not done after {timeout_s:g} s{trouble:? ({trouble})}",
    "See `farmctl status --verbose`",
    raises=TimedOut,
)
PREPARATION_TIMED_OUT = COMMAND_TIMED_OUT.variant(
    about="{verb}", text="preparing it took over {within_s:g} s, so it was not begun", remedy="Give the command again"
)
STILL_PACKING = COMMAND_TIMED_OUT.variant(
    about="promote", text="the files are still being copied into the image", remedy="Give the command again"
)
SEARCH_TIMED_OUT = COMMAND_TIMED_OUT.variant(
    about="the command",
    text="the search for programs that use the directory took too long, so nothing was changed{cause:?. {cause}}",
    remedy="Give the command again. --force skips the search: programs then get errors on their open files",
)
ARBITER_UNREACHABLE = refusal(
    "arbiter-unreachable",
    "the tiebreaker",
    "{cause}",
    "Make sure that this node reaches it",
    runbook="no-quorum#the-tiebreaker-is-down",
    raises=FarmError,
)
PROMOTION_AWAITS_ARBITER = ARBITER_UNREACHABLE.variant(
    about="promote",
    text="nobody knows whose data are newest until the tiebreaker answers: {cause}",
    remedy="{remedy}. When the tiebreaker answers, this node becomes primary, unless the tiebreaker denies that",
    raises=TimedOut,
)
PROMOTION_WITHOUT_ARBITER = ARBITER_UNREACHABLE.variant(
    about="promote",
    text="this node {fault}",
    remedy="Fix that, and see `farmctl status --verbose` on both nodes before you try again. Nothing was changed",
    raises=Refused,
)
REGISTER_FILE_UNREADABLE = refusal(
    "register-damaged",
    "the tiebreaker",
    "its file {path} cannot be read: {cause}",
    "Delete it, and start the mirror again: this node rewrites it",
    runbook="no-quorum#the-tiebreaker-is-down",
    raises=FarmError,
)
REGISTER_FILE_UNWRITABLE = REGISTER_FILE_UNREADABLE.variant(
    text="its file {path} cannot be written: {cause}", remedy="{remedy}"
)
REGISTER_UNREADABLE = REGISTER_FILE_UNREADABLE.variant(
    about="primary record {name}", text="it cannot be read: {cause}", remedy="{remedy}"
)
PEER_DOES_NOT_SAY = refusal(
    "peer-not-ready",
    "swap",
    "{peer} does not say whether it could take over",
    "Try again",
    runbook="switchover-refused",
)
PEER_TAKES_NO_CHANGES = PEER_DOES_NOT_SAY.variant(
    text="the file system of {peer} takes no changes, so programs could not write there",
    remedy="This node stays primary. `status` on {peer} says what to do",
)
PEER_LACKS_ARBITER = PEER_DOES_NOT_SAY.variant(
    text="nobody would be primary: {cause}", remedy="This node stays primary"
)
PRIMARY_NEEDS_THIS_NODE = refusal(
    "primary-needs-this-node",
    "stop",
    "the primary would be unable to go on alone, and would step down: {cause}",
    "Fix that first, or stop the primary first. --force stops this node anyway",
    runbook="no-quorum#the-tiebreaker-is-down",
)
REPLICA_IS_EMPTY = refusal(
    "replica-is-empty",
    "promote",
    "this replica has no files, and {peer} {found}, which this promotion would delete",
    "{remedy}. To begin with an empty mirror anyway, add --force",
    runbook="no-primary",
)
REPLICA_MAY_BE_STALE = refusal(
    "replica-may-be-stale",
    "promote",
    "{cause}",
    "Promote {peer}. Only if it is down and stays down, promote this node",
    runbook="no-primary#a-stale-replica",
)
MODULE_REPLICA_MAY_BE_STALE = REPLICA_MAY_BE_STALE.variant(
    remedy="Do what `farmctl status` says on {peer}. Only if it is down and stays down, promote this node"
)
WAITS_FOR_DISK = refusal(
    "waits-for-disk",
    "{verb}",
    "{cause}",
    "Try again when the disk answers. With --force this node does not wait for it: as after a crash, the last writes "
    "may be missing, except those that the mirror's `ack` mode promises",
    runbook="disk#a-failed-disk",
)
REPLICA_UNREADABLE = refusal(
    "replica-unreadable",
    "{verb}",
    "{cause}, so this replica cannot be read",
    "`farmctl status --verbose` says how to go on",
    runbook="disk#a-failed-disk",
)
DIRECTORY_IN_USE = refusal(
    "directory-in-use",
    "{verb}",
    "{cause}",
    "Stop or detach them first; with --force they get errors on their open files",
)
PEER_NOT_CONNECTED = refusal(
    "peer-not-connected", "{command}", "the peer is not connected", "See `farmctl status --verbose`", raises=PeerError
)
PEER_BARRED = PEER_NOT_CONNECTED.variant(about="peer {address}", text="{cause}")
PEER_NOT_REACHED = PEER_BARRED.variant(
    text="it cannot be reached ({cause})", remedy="Make sure that it runs, and that no firewall blocks this port"
)
COMPARISON_RUNNING = refusal("comparison-running", "{command}", "a {running} is running", "Wait until it ends")
VERIFY_INCONCLUSIVE = refusal(
    "verify-inconclusive",
    "verify",
    "some names differed or could not be compared, and comparing them again took over the {freeze_s:g} s for which "
    "changes may be frozen. They may only have been in use, or the replicas may really differ",
    "Until a verify succeeds, assume that the replicas may differ. For the next try, {write_less}",
    runbook="replicas-differ#files-differ",
    raises=TimedOut,
)
UNMOUNTED = refusal(
    "not-mounted", "the mirror's file system", "somebody unmounted it", "Promote this node again", raises=KernelError
)
NOT_MOUNTED = UNMOUNTED.variant(
    about="the mirror's directory", text="it is not mounted", remedy="See `farmctl status --verbose`"
)
UNMOUNTED_IN_CHECKPOINT = UNMOUNTED.variant(
    about="the checkpoint", text="the mirror was unmounted meanwhile", remedy=SEE_LOG
)
RESYNC_TIMED_OUT = refusal(
    "resync-timed-out",
    "resync",
    "its last pass took longer than {within_s:g} s, the limit for freezing changes",
    "It is tried again after a pause, and may then freeze changes for {next_s:g} s. If it never ends, {write_less}. "
    "Make sure that {folder} has room on both nodes: if not, each pass reads every file",
    runbook="replicas-differ#a-resync-is-stuck",
    raises=TimedOut,
)
RESYNC_INCOMPLETE = refusal(
    "resync-incomplete", "resync", "{cause}", "{remedy}", runbook="replicas-differ#a-resync-is-stuck", raises=FarmError
)
PEER_FAILED = refusal(
    "peer-failed",
    "the peer",
    "{cause}",
    "See `farmctl status --verbose` there",
    runbook="replicas-differ#a-resync-is-stuck",
    raises=PeerError,
)
NOT_RECEIVING = refusal(
    "not-receiving",
    "the stream",
    "this node does not receive any more",
    "See `farmctl status --verbose`",
    raises=FarmError,
)
CLONE_NOT_IN_SYNC = refusal(
    "clone-failed",
    "this replica",
    "it is not in sync with a primary, or is being repaired",
    "Wait until both are in sync",
    runbook="test-failover",
)
CLONE_CHANGED = CLONE_NOT_IN_SYNC.variant(text="a resync has changed it while it was cloned", remedy="Try again")
CLONE_TOO_BUSY = CLONE_NOT_IN_SYNC.variant(
    text="the primary writes so much that the last changes cannot be cloned within {pause_s:g} s",
    remedy="Choose a time with fewer writes, or keep the directory and the folder above it on one XFS or Btrfs",
)
STANDBY_TEST_INTERRUPTED = refusal(
    "standby-test-aborted", "the drill", "it was interrupted", "Try again", runbook="test-failover", raises=FarmError
)
STANDBY_TEST_ABORTED = STANDBY_TEST_INTERRUPTED.variant(text="{cause}", raises=KernelError)
SANDBOX_FAILED = STANDBY_TEST_ABORTED.variant(
    about="the sandbox cannot run the script", remedy="Fix that, then try again"
)

# ---- keys ----

MIRROR_KEY_FILE_UNUSABLE = refusal(
    "mirror-keys-unusable",
    "{path}",
    "{cause}",
    "The folder must be node-{number} of `farmctl mirror keygen`, with {files:,} in it",
    raises=BadRequest,
)
MIRROR_KEY_MISMATCH = MIRROR_KEY_FILE_UNUSABLE.variant(
    text="it does not match {certificate} ({cause})", remedy="Copy the whole folder again, from one keygen"
)
MIRROR_CERTIFICATE_UNSIGNED = MIRROR_KEY_MISMATCH.variant(text="it has not signed {certificate}")
KEYS_OF_ANOTHER_NODE = MIRROR_KEY_FILE_UNUSABLE.variant(
    about="keys in {folder}",
    text="they are for {names:,}, and this is {wanted}",
    remedy="Copy the folder node-{number} of `farmctl mirror keygen`",
)
WITNESS_KEYS_UNUSABLE = KEYS_OF_ANOTHER_NODE.variant(
    text="they cannot be used ({cause})",
    remedy="Give the folder `witness` of `farmctl mirror keygen`, with ca.pem, node.pem and node.key in it",
)
KEYS_NOT_FOR_WITNESS = WITNESS_KEYS_UNUSABLE.variant(text="they are for {names:,}")
MIRROR_TLS_FAILED = refusal(
    "mirror-tls-failed",
    "the peer",
    "the TLS handshake failed ({cause})",
    "Make sure that both nodes have keys",
    raises=PeerError,
)
MIRROR_TLS_TIMED_OUT = MIRROR_TLS_FAILED.variant(
    text="the TLS handshake failed (no answer within {within_s:g} s)",
    remedy="If that goes on, see whether its disk or its processors are overloaded",
)
PEER_CERTIFICATE_MISNAMED = MIRROR_TLS_FAILED.variant(
    text="its certificate is for {names:,}, not for {wanted}",
    remedy="Make sure that each node has its own folder of keys",
)
STREAM_TLS_FAILED = MIRROR_TLS_FAILED.variant(
    about="the connection to the peer",
    text="{cause}",
    remedy="Both nodes need keys from the same `farmctl mirror keygen`; a module's mirror gets them from farmd",
    raises=KernelError,
)

# ---- in the agent's status. It names servers by number; farmd puts their names in ----

ARBITER_FAILED = warning("arbiter-failed", "{cause}", "", runbook="no-quorum#the-tiebreaker-is-down")
ARBITER_NOT_CHANGED = warning(
    "arbiter-not-changed",
    "this node still asks its old tiebreaker: {cause}",
    "",
    runbook="no-quorum#the-tiebreaker-is-down",
)
FAILOVER_NOT_READY = warning("failover-not-ready", "{cause}", "", runbook="no-quorum#the-tiebreaker-is-down")
RESYNC_FAILED = warning("resync-failed", "the resync failed: {cause}", "", runbook="replicas-differ#a-resync-is-stuck")
RESYNC_FAILED_ON_DISK = RESYNC_FAILED.variant(
    text="the last resync failed on this node's disk (see `dmesg`): {cause}", runbook="disk#a-failed-disk"
)
REPLICAS_DIFFER = error("replicas-differ", "{cause}", "", runbook="replicas-differ#files-differ")
"""A status shows it as a warning if some names were only not compared."""
PEER_LOST = warning("mirror-peer-lost", "{cause}", "", runbook="node-lost")

_STEPPED_DOWN = "{cause}{failure:? ({failure})}"
STEPPED_DOWN = warning("stepped-down", _STEPPED_DOWN, "", runbook="no-primary", events=("mirror.stepped-down",))
STEPPED_DOWN_EITHER = STEPPED_DOWN.variant(
    text=_STEPPED_DOWN + "; either promote the other node, or fix the cause and promote this node"
    "{is_touched:?. Promoting the other node discards what programs wrote here without the mirror}"
)
STEPPED_DOWN_ALONE = STEPPED_DOWN.variant(
    text=_STEPPED_DOWN + "; make sure that node {other} runs; if it is down, fix the cause, and promote this node"
)
STEPPED_DOWN_PEER_BLANK = STEPPED_DOWN.variant(
    text=_STEPPED_DOWN + "; the replica of node {other} is new or was given up, but its files may be newer"
)
STEPPED_DOWN_NEWER = STEPPED_DOWN.variant(
    text=_STEPPED_DOWN + "; fix the cause, and promote this node: its replica is the newer one"
)

# The advice also holds for a module's mirror: the module moves when its mirror hands over.
DISK_HANGS = error(
    "disk-hangs",
    "{cause}",
    "See `dmesg`. After {limit_s:g} s this node hands over to node {other} by itself. To do that now, run "
    "`farmctl switchover {mirror} --force` here",
    runbook="disk#a-failed-disk",
    events=("mirror.disk-hangs",),
)
DISK_HANGS_NOT_PRIMARY = DISK_HANGS.variant(
    remedy="See `dmesg`. This node no longer serves. When that disk answers, this node can become standby, or be "
    "promoted"
)
DISK_HANGS_PEER_UNWRITABLE = DISK_HANGS.variant(remedy="See `dmesg`. Repair this disk, or that of node {other}")
DISK_HANGS_NOT_IN_SYNC = DISK_HANGS.variant(
    remedy="See `dmesg`. Repair this disk if you can: node {other} is not in sync, and may lack what was written here"
)
RECEIVER_HANGS = DISK_HANGS.variant(
    severity=Severity.WARNING, remedy="See `dmesg`, and end any `fsfreeze`. This node goes on when that disk answers"
)
DATA_PATH_HANGS = RECEIVER_HANGS.variant(
    text="the data path has not answered for {silent_s:.0f} s, and writes may wait for it",
    remedy="See whether the disk of {folder} hangs (`dmesg`)",
)
PEER_DISK_HANGS = RECEIVER_HANGS.variant(
    text="the disk of node {other} hangs", remedy="See `farmctl status {mirror}` there"
)

DISK_FAILED = warning(
    "disk-failed",
    "this node's disk has failed a read or a write, and may lack data that programs still see",
    "Run `farmctl switchover {mirror}`: this replica is then compared and repaired",
    runbook="disk#a-failed-disk",
    events=("mirror.disk-failed",),
)
DISK_FAILED_IN_RESYNC = DISK_FAILED.variant(
    remedy="See `dmesg`. When both replicas are in sync, run `farmctl switchover {mirror}`: "
    "this replica is then compared "
    "and repaired"
)
REPLICA_UNWRITABLE = warning("replica-unwritable", "{cause}", "", runbook="disk#a-failed-disk")
PEER_REPLICA_UNWRITABLE = REPLICA_UNWRITABLE.variant(
    text="the file system of node {other} takes no changes, so that node cannot take over",
    remedy="`farmctl status {mirror}` there says how to fix it",
)

REPLICA_FULL = warning(
    "replica-full",
    "the disk of node {number} is full, so writes may fail",
    "Make room on that disk",
    runbook="disk#a-full-disk",
)
REPLICA_IMAGE_FULL = REPLICA_FULL.variant(
    text="the image is full, so writes may fail", remedy="Delete what is not needed in {directory}"
)
SECONDARY_FULL = REPLICA_FULL.variant(
    text="the disk of node {number} is full. Writes that find no room on it wait for up to {wait_s:g} s, and then the "
    "primary goes on alone"
)
STALE_REPLICA_FULL = REPLICA_FULL.variant(
    text="the disk of node {number} is full, so this replica is not brought up to date"
)
