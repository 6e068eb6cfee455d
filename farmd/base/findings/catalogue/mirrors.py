# SPDX-License-Identifier: Apache-2.0
"""Findings about mirrors, as farmd sees them, and about the voters' registers."""

from farmd.base.findings.finding import Severity, error, warning

_LOOK = "See `farmctl status {mirror}`"

MIRROR_STOPPED = warning(
    "mirror-stopped",
    "mirror {mirror} is stopped on this node, so this replica gets no changes and cannot serve",
    "Run `farmctl mirror start {mirror}`",
    runbook="standalone-mirror",
)
MIRROR_DOWN = error(
    "mirror-down",
    "mirror {mirror} does not run: {why}",
    _LOOK,
    runbook="no-primary",
    action="look",
    events=("mirror.process.failed", "mirror.process.lost"),
)
MIRROR_SILENT = error(
    "mirror-silent",
    "mirror {mirror} is silent, but may still run: {why}",
    _LOOK,
    runbook="disk#a-failed-disk",
    action="look",
    events=("mirror.process.hangs",),
)

SPLIT_BRAIN = error(
    "split-brain",
    "mirror {mirror}: split brain, both replicas may have changes",
    "Choose the side to give up. Only if that side is primary, run `farmctl mirror demote {mirror}` there. "
    "Then run `farmctl mirror resync {mirror} --give-up` there",
    runbook="no-primary#split-brain",
    events=("mirror.split-brain",),
)
MODULE_SPLIT_BRAIN = SPLIT_BRAIN.variant(  # `demote` is refused while the application runs.
    remedy="Choose the node whose changes you will lose: clients may still be writing there. "
    "Only if it is primary, run `farmctl module stop {mirror}` and `farmctl mirror demote {mirror}` there. "
    "Back its data up from the path that `farmctl status {mirror}` shows there as `replica at`. "
    "Run `farmctl mirror resync {mirror} --give-up` there. "
    "If the node that you keep is not primary, run `farmctl node promote {mirror} --accept stale` on it. "
    "If you stopped the module, run `farmctl module start {mirror}` where you stopped it"
)

NOT_IN_SYNC = warning(
    "not-in-sync",
    "mirror {mirror} is not in sync{why:?: {why}}",
    _LOOK,
    runbook="replicas-differ#a-resync-is-stuck",
    action="look",
)
NOT_IN_SYNC_FOR_GOOD = NOT_IN_SYNC.variant(severity=Severity.ERROR)
NO_PRIMARY = error(
    "no-primary",
    NOT_IN_SYNC.text,
    "{may_promote:?To promote a node, run `farmctl node promote {mirror}` on it. }" + _LOOK,
    runbook="no-primary",
    action="look",
    events=("mirror.no-primary",),
)
STOPPED_ON_BOTH = "nobody serves its module, which is stopped on both nodes"
NO_PRIMARY_MODULE_STOPPED = NO_PRIMARY.variant(
    text="mirror {mirror}: " + STOPPED_ON_BOTH, remedy="Run `farmctl module start {mirror}` on both nodes"
)

MIRROR_TROUBLE = warning(
    "mirror-trouble",
    "mirror {mirror}: {trouble}{halted:?. It is not in sync: {halted}}",
    _LOOK,
    runbook="disk#a-failed-disk",
    action="look",
)
"""Repeats what the agent has found. It takes the agent's code, if that sends one."""
MIRROR_TROUBLE_ONE_REPLICA = MIRROR_TROUBLE.variant(
    text="mirror {mirror} has only one current replica, so no failover is possible: {trouble}"
)
MIRROR_TROUBLE_SUSPENDED = MIRROR_TROUBLE.variant(
    severity=Severity.ERROR, text="mirror {mirror}: {why}. Also, {trouble}"
)

MIRROR_DISK_FULL = error(
    "mirror-disk-full",
    "mirror {mirror}: its disk has no room left",
    "Make room on it",
    runbook="disk#a-full-disk",
    events=("mirror.disk-full",),
)
MIRROR_IMAGE_FULL = error(
    "mirror-image-full",
    "mirror {mirror}: its image is full",
    "Delete what is not needed in {directory}. For a larger image, remove the module or the mirror, and add it again: "
    "its files stay",
    runbook="disk#a-full-disk",
)
UNGUARDED_DIRECTORY = error(
    "unguarded-directory",
    "mirror {mirror}: {cause}",
    "Stop the programs that use it, then run `farmctl mirror cover`",
    runbook="replicas-differ#unguarded-writes",
)
LINK_LEAVES_MIRROR = warning(
    "link-leaves-mirror",
    "mirror {mirror} has a link to {folders:,}, and the other node gets no copy of the data there",
    "If the application needs those data after a failover, stop it, and move them into the mirror. "
    "Or remove the mirror on both nodes, and create it again with one more `--directory` for each such folder",
    runbook="switchover-refused",
)

# ---- the voters' registers ----

_MAY_STOP = "module {module} may stop if a node fails: "
_VOTER_BOOTS_S = 30.0
"""A voter that boots or is upgraded sends heartbeats before its registers listen."""
VOTER_UNREACHABLE = error(
    "voter-unreachable",
    _MAY_STOP + "{me} does not reach TCP port {port} of {peer}, where {peer} votes on whose replica counts",
    "Open that port in the firewalls between {me} and {peer}. If it is open, see `journalctl -u {unit}` on {peer}",
    logged_as="registers.failed",
    after_s=_VOTER_BOOTS_S,
    runbook="no-quorum#the-tiebreaker-is-down",
)
VOTER_UNUSABLE = error(
    "voter-unusable",
    _MAY_STOP + "{peer} cannot vote on whose replica counts: {cause}",
    "Fix that: `journalctl -u {unit}` on {peer} says more. Switch no other node off until then",
    logged_as="registers.failed",
    after_s=_VOTER_BOOTS_S,
    runbook="no-quorum#the-tiebreaker-is-down",
)
REGISTERS_DOWN = warning(
    "registers-down",
    "mirrors cannot ask this node who may serve: {cause}",
    "See `journalctl -u {unit}`",
    runbook="no-quorum#the-tiebreaker-is-down",
)
REGISTERS_NOT_COPIED = warning(
    "registers-not-copied",
    "the primary records, which say who may serve each mirror, cannot be copied to a new voter or a new disk: {cause}",
    "Start the nodes that are off, and make sure that they all reach each other on TCP port {port}",
    runbook="no-quorum#the-tiebreaker-is-down",
)
VOTER_IS_NEW = warning(
    "voter-is-new",
    "this node is new: it cannot vote on a mirror's primary until it has copied the earlier votes",
    "Leave the other nodes on until this message is gone; that takes about {wait_s:g} s",
    runbook="tiebreaker",
)
