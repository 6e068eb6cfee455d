# SPDX-License-Identifier: Apache-2.0
"""What fails on a node's own replica: its record, its data path, its snapshot and its clone."""

from farmd.base.errors import FarmError, KernelError
from farmd.findings.finding import refusal

DATA_PATH_FAILED = refusal("data-path-failed", "{process}", "{verb} failed: {cause}", "{remedy}", raises=KernelError)
DATA_PATH_NOT_STARTED = DATA_PATH_FAILED.variant(text="it cannot be started ({cause})", remedy="{remedy}")
CLONE_DISK_FULL = refusal(
    "no-room-for-clone",
    "{directory}",
    "less than {reserve:.0%} of this disk is free",
    "Make room",
    runbook="test-failover",
)
NO_ROOM_FOR_CLONE = CLONE_DISK_FULL.variant(text="{cause}", remedy="{remedy}")
RECORD_DAMAGED = refusal(
    "mirror-record-damaged",
    "{path}",
    "the node's record is damaged ({cause})",
    "{remedy}",
    runbook="disk-failed",
    raises=FarmError,
)
UNWRITABLE_BESIDE_PRIMARY = refusal(
    "promotion-unwritable", "promote", "node {other} is primary", "{repair}", runbook="disk-failed"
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
    runbook="stale-replica",
    raises=FarmError,
)
SNAPSHOT_UNREADABLE = SNAPSHOT_GONE.variant(
    about="{path}", text="{cause}", remedy="Fix that, then promote again: the snapshot is kept"
)
SNAPSHOT_INCOMPLETE = SNAPSHOT_GONE.variant(about="{path}", text="{cause}", remedy="{remedy}")
