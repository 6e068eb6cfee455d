# SPDX-License-Identifier: Apache-2.0
"""Findings about changes of a module's mirror: its directories, exclusions, image and nodes."""

from farmd.base.errors import BadRequest, FarmError
from farmd.base.findings.finding import Severity, error, refusal, warning

_MODULE = "module {module}"
_AGAIN = "`farmctl module change {module}`"

# ---- in the status ----

LAYOUT_NOT_IN_FORCE = warning(
    "layout-not-in-force",
    "module {module} still mirrors other directories or exclusions than its module.toml names{cause:?: {cause}}",
    f"Run {_AGAIN} on this node. That restarts the application once",
    runbook="switchover-refused",
)
DIRECTORY_NOT_YET_MIRRORED = LAYOUT_NOT_IN_FORCE.variant(
    severity=Severity.ERROR,
    text="module {module} does not mirror {folders:,} yet{cause:?: {cause}}",
    remedy=f"Run {_AGAIN} on this node. That restarts the application once. "
    "If the right files are on {standby}, switch over first, and run it there",
)
STANDBY_KEEPS_LAYOUT = error(
    "standby-keeps-layout",
    "module {module} has no standby, because this node cannot mirror its new directories: {cause}",
    "Fix that here. farmd tries again by itself",
    runbook="replicas-differ#a-resync-is-stuck",
)
IMAGE_NOT_GROWN = warning(
    "image-not-grown",
    "the image of module {module} has not grown to {size}: {cause}",
    "Fix that here. farmd tries again by itself",
    runbook="disk#a-full-disk",
)

# ---- a node refuses ----

MIRROR_NOT_PRIMARY = refusal(
    "change-needs-primary", "mirror {mirror}", "this node is not its primary", "See `farmctl status --verbose`"
)
CHANGE_NEEDS_ARBITER = refusal(
    "change-needs-arbiter",
    "mirror {mirror}",
    "its tiebreaker does not answer, so it could not start again after the change",
    "See `farmctl status`, and bring the voters or the tiebreaker back",
    runbook="no-quorum#the-tiebreaker-is-down",
)

DIRECTORY_IS_ANOTHER = refusal(
    "change-finds-other-directory",
    "{path}",
    "it is not the directory that this node's replica was in",
    "Mount the original, or move it back",
)
LEAVING_REPLICA_IS_PRIMARY = refusal(
    "leaving-replica-is-primary",
    "mirror {mirror}",
    "its replica here is primary",
    "Save its files, then see `farmctl status` on {nodes}",
    runbook="no-primary",
)

# ---- the configuration refuses ----

MIRROR_SETTING_IS_FIXED = refusal(
    "mirror-setting-fixed",
    _MODULE,
    "{what} cannot change once it is added",
    "If you have edited its module.toml, undo that edit first. "
    "Then run `farmctl module remove {module}`, and add it again with the new settings: its files stay",
)
IMAGE_CANNOT_SHRINK = MIRROR_SETTING_IS_FIXED.variant(text="its image has {size}, and cannot shrink")
NODES_REORDERED = refusal(
    "mirror-nodes-reordered",
    _MODULE,
    "{stays} has another place in `nodes`, but the order says which replica is whose",
    "Write them in this order: {nodes:,}",
)
BOTH_NODES_REPLACED = refusal(
    "mirror-nodes-replaced",
    _MODULE,
    "neither of its new nodes has its data",
    "Move its standby with `farmctl module change {module} --with NODE`, switch over, and move the standby again",
)
STANDBY_MOVE_NEEDS_PRIMARY = refusal(
    "standby-move-unsafe",
    _MODULE,
    "only its standby can move, and {stays}, which would keep the only replica, is not its primary or does not answer",
    "Run `farmctl module change {module} --with NODE` on its primary",
)
STANDBY_MAY_TAKE_OVER = STANDBY_MOVE_NEEDS_PRIMARY.variant(
    text="{leaves} could still take it over while its standby moves",
    remedy="Run `farmctl module stop {module}` on {leaves} first, or use `farmctl module change {module} --with NODE`",
)
STANDBY_MOVE_WITHOUT_FARMD = STANDBY_MOVE_NEEDS_PRIMARY.variant(
    text="its mirror on {leaves} runs, but farmd there does not answer, so nothing would end that mirror",
    remedy="Start farmd on {leaves}, or switch that node off",
)
MIRROR_CHANGE_HAS_NO_UNDO = refusal(
    "mirror-change-has-no-undo",
    _MODULE,
    "farmd cannot take a larger image or another standby back by itself",
    "Make this change by itself, with `farmctl module change {module}`",
)

# ---- the command refuses ----

CHANGE_ON_STANDBY = MIRROR_NOT_PRIMARY.variant(
    about=_MODULE,
    text="{me} is not its primary, and only the primary has the files that count",
    remedy="Run this command on its primary: see `farmctl status`",
)
BAD_MIRROR_CHANGE = refusal("bad-mirror-change", "{option}", "{cause}", "{remedy}", raises=BadRequest)
KEY_NOT_REWRITTEN = refusal(
    "key-not-rewritten",
    "{file}",
    "farmd cannot rewrite its key {key} without changing others",
    "Make this change in an editor, then run `farmctl apply`",
    raises=FarmError,
)
CHANGE_FAILED = refusal(
    "mirror-change-failed",
    _MODULE,
    "its mirror stays as it was: {cause}",
    f"Fix that, then run {_AGAIN}. `farmctl rollback` takes the change of its module.toml back",
    raises=FarmError,
)
