# SPDX-License-Identifier: Apache-2.0
"""What fails on a node's own replica: its record, its data path, its snapshot and its clone."""

from farmd.base.errors import FarmError, KernelError
from farmd.base.findings.finding import refusal

SEE_LOG = "See `journalctl -u 'farm-mirror@*'`"
"""The remedy for errors that only the system's log explains. The data path does not know its mirror's name."""

DATA_PATH_FAILED = refusal("data-path-failed", "{process}", "{verb} failed: {cause}", "{remedy}", raises=KernelError)
DATA_PATH_NOT_STARTED = DATA_PATH_FAILED.variant(text="it cannot be started ({cause})", remedy="{remedy}")
DATA_PATH_CALL_FAILED = DATA_PATH_FAILED.variant(about="{what}", text="{cause} ({errno_name})")
DATA_PATH_WORK_FAILED = DATA_PATH_FAILED.variant(about="the {work}", text="{cause}", remedy=SEE_LOG)
NO_PID_NAMESPACE = refusal(
    "data-path-not-confined",
    "the mirror's child process",
    "it gets no PID namespace ({cause})",
    "Mirrors need root; see `sysctl user.max_pid_namespaces`. Containers must allow PID namespaces",
    raises=KernelError,
)
RECEIVER_NOT_CONFINED = NO_PID_NAMESPACE.variant(
    about="the receiving process cannot be confined",
    text="{cause}",
    remedy="The receiving side needs root and Linux 5.12 or newer; containers must allow mount namespaces",
)
RECEIVER_DISK_FAILED = RECEIVER_NOT_CONFINED.variant(
    remedy="A disk of the receiving node has failed; `dmesg` there says why"
)
ACTIVITY_LOG_UNWRITABLE = refusal(
    "activity-log-failed",
    "{what}",
    "the activity log cannot be written",
    SEE_LOG,
    runbook="disk#a-failed-disk",
    raises=KernelError,
)
ACTIVITY_LOG_SILENT = ACTIVITY_LOG_UNWRITABLE.variant(about="the activity log", text="it does not answer")
CLONE_DISK_FULL = refusal(
    "no-room-for-clone",
    "{directory}",
    "less than {reserve:.0%} of this disk is free{free:?: {free}}",
    "Make room",
    runbook="test-failover",
)
NO_ROOM_FOR_CLONE = CLONE_DISK_FULL.variant(text="{cause}", remedy="{remedy}")
RECORD_DAMAGED = refusal(
    "mirror-record-damaged",
    "{path}",
    "the node's record is damaged ({cause})",
    "{remedy}",
    runbook="disk#a-failed-disk",
    raises=FarmError,
)
UNWRITABLE_BESIDE_PRIMARY = refusal(
    "promotion-unwritable", "promote", "node {other} is primary", "{repair}", runbook="disk#a-failed-disk"
)
PROMOTION_UNWRITABLE = UNWRITABLE_BESIDE_PRIMARY.variant(
    about="{directory}", text="{cause}", remedy="{repair}. Or promote the other node, unless it is primary"
)
RESYNC_ENDED = refusal(
    "resync-ended", "the resync", "it was ended", "It is tried again when the peer is back", raises=KernelError
)
SNAPSHOT_GONE = refusal(
    "snapshot-not-restored",
    "promote",
    "{cause}",
    "Start the other node, and let the resync end",
    runbook="no-primary#a-stale-replica",
    raises=FarmError,
)
SNAPSHOT_UNREADABLE = SNAPSHOT_GONE.variant(
    about="{path}", text="{cause}", remedy="Fix that, then promote again: the snapshot is kept"
)
SNAPSHOT_INCOMPLETE = SNAPSHOT_GONE.variant(about="{path}", text="{cause}", remedy="{remedy}")
