# SPDX-License-Identifier: Apache-2.0
"""What a mirror's agent finds wrong, and why it refuses a command."""

from farmd.base.errors import DaemonUnreachable, FarmError, KernelError, PeerError, Refused, TimedOut
from farmd.findings.finding import refusal

AGENT_STOPPED = refusal(
    "agent-stopped", "the order", "this node was stopped meanwhile", "See `farmctl mirror status` on both nodes"
)
AGENT_DOES_NOT_RUN = AGENT_STOPPED.variant(
    about="the mirror's agent", text="it does not run", remedy="See `farmctl mirror status`", raises=DaemonUnreachable
)
UNKNOWN_CALL = refusal(
    "unknown-call", "the mirror's agent", "it does not know {what}", "Restart the mirror on this node", raises=FarmError
)
COMMAND_TIMED_OUT = refusal(
    "command-timed-out",
    "{command}",
    "it is not done after {timeout_s:g} s{trouble:? ({trouble})}",
    "See `farmctl mirror status`",
    raises=TimedOut,
)
PREPARATION_TIMED_OUT = COMMAND_TIMED_OUT.variant(
    about="{verb}", text="preparing it took over {within_s:g} s, so it was not begun", remedy="Give the order again"
)
STILL_PACKING = COMMAND_TIMED_OUT.variant(
    about="promote", text="the files are still being copied into the image", remedy="Give the order again"
)
ARBITER_UNREACHABLE = refusal(
    "arbiter-unreachable",
    "the arbiter",
    "{cause}",
    "Make sure that this server reaches it",
    runbook="tiebreaker-down",
    raises=FarmError,
)
PROMOTION_AWAITS_ARBITER = ARBITER_UNREACHABLE.variant(
    about="promote",
    text="nobody knows whose data are newest until the arbiter answers: {cause}",
    remedy="{remedy}. When the arbiter answers, this node becomes primary, unless the arbiter denies that",
    raises=TimedOut,
)
PROMOTION_WITHOUT_ARBITER = ARBITER_UNREACHABLE.variant(
    about="promote",
    text="this node {fault}",
    remedy="Fix that, and see `farmctl mirror status` on both nodes before you try again. Nothing was changed",
    raises=Refused,
)
REGISTER_FILE_UNREADABLE = refusal(
    "register-damaged",
    "the arbiter",
    "its file {path} cannot be read: {cause}",
    "Delete it, and start the mirror again: this node rewrites it",
    runbook="tiebreaker-down",
    raises=FarmError,
)
REGISTER_FILE_UNWRITABLE = REGISTER_FILE_UNREADABLE.variant(
    text="its file {path} cannot be written: {cause}", remedy="{remedy}"
)
REGISTER_UNREADABLE = REGISTER_FILE_UNREADABLE.variant(
    about="register {name}", text="it cannot be read: {cause}", remedy="{remedy}"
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
    runbook="tiebreaker-down",
)
REPLICA_IS_EMPTY = refusal(
    "replica-is-empty",
    "promote",
    "this copy has no files, and {peer} {found}, which this promotion would delete",
    "{remedy}. To begin with an empty mirror anyway, add --force",
    runbook="no-primary",
)
REPLICA_MAY_BE_STALE = refusal(
    "replica-may-be-stale",
    "promote",
    "{cause}",
    "Promote {peer}. Only if it is down and stays down, promote this node",
    runbook="stale-replica",
)
WAITS_FOR_DISK = refusal(
    "waits-for-disk",
    "{verb}",
    "{cause}",
    "Try again when the disk answers. With --force this node does not wait for it: as after a crash, the last writes "
    "may be missing, except those that the mirror's `ack` mode promises",
    runbook="disk-failed",
)
REPLICA_UNREADABLE = refusal(
    "replica-unreadable",
    "{verb}",
    "{cause}, so this copy cannot be read",
    "`farmctl mirror status` says how to go on",
    runbook="disk-failed",
)
DIRECTORY_IN_USE = refusal(
    "directory-in-use",
    "{verb}",
    "{cause}",
    "Stop or detach them first; with --force they get errors on their open files",
)
PEER_NOT_CONNECTED = refusal(
    "peer-not-connected", "{command}", "the peer is not connected", "See `farmctl mirror status`", raises=PeerError
)
COMPARISON_RUNNING = refusal("comparison-running", "{command}", "a {running} is running", "Wait until it ends")
VERIFY_INCONCLUSIVE = refusal(
    "verify-inconclusive",
    "verify",
    "some names differed or could not be compared, and comparing them again took over the {freeze_s:g} s for which "
    "changes may be frozen. They may only have been in use, or the copies may really differ",
    "Until a verify succeeds, assume that the copies may differ. For the next try, {write_less}",
    runbook="replicas-differ",
    raises=TimedOut,
)
UNMOUNTED = refusal(
    "not-mounted", "the mirror's file system", "somebody unmounted it", "Promote this node again", raises=KernelError
)
NOT_MOUNTED = UNMOUNTED.variant(
    about="the mirror's directory", text="it is not mounted", remedy="See `farmctl mirror status`"
)
RESYNC_TIMED_OUT = refusal(
    "resync-timed-out",
    "resync",
    "its last pass took longer than {within_s:g} s, the limit for freezing changes",
    "It is tried again after a pause, and may then freeze changes for {next_s:g} s. If it never ends, {write_less}. "
    "Make sure that {folder} has room on both nodes: if not, each pass reads every file",
    runbook="resync-stuck",
    raises=TimedOut,
)
RESYNC_INCOMPLETE = refusal(
    "resync-incomplete", "resync", "{cause}", "{remedy}", runbook="resync-stuck", raises=FarmError
)
PEER_FAILED = refusal(
    "peer-failed", "the peer", "{cause}", "See `farmctl mirror status` there", runbook="resync-stuck", raises=PeerError
)
NOT_RECEIVING = refusal(
    "not-receiving",
    "the stream",
    "this node does not receive any more",
    "See `farmctl mirror status`",
    raises=FarmError,
)
CLONE_NOT_IN_SYNC = refusal(
    "clone-failed",
    "this copy",
    "it is not in sync with a primary, or is being compared",
    "Wait until both are in sync",
    runbook="test-failover",
)
CLONE_CHANGED = CLONE_NOT_IN_SYNC.variant(text="a resync has changed it while it was cloned", remedy="Try again")
CLONE_TOO_BUSY = CLONE_NOT_IN_SYNC.variant(
    text="the primary writes so much that the last changes cannot be cloned within {pause_s:g} s",
    remedy="Choose a time with fewer writes, or keep the directory and the folder above it on one XFS or Btrfs",
)
STANDBY_TEST_INTERRUPTED = refusal(
    "standby-test-aborted", "the trial", "it was interrupted", "Try again", runbook="test-failover", raises=FarmError
)
STANDBY_TEST_ABORTED = STANDBY_TEST_INTERRUPTED.variant(text="{cause}", raises=KernelError)
