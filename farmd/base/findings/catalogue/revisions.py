# SPDX-License-Identifier: Apache-2.0
"""Why a new revision is refused: somebody else's change, an edit, or an undo is in its way."""

from farmd.base.errors import BadRequest, FarmError, NotFound, PeerError
from farmd.base.findings.catalogue.changes import (
    CONFIRMED_TOO_LATE,
    EDIT_DROPS_MEMBER,
    ONLY_KEYS_DIFFER,
)
from farmd.base.findings.catalogue.files import TOO_LARGE
from farmd.base.findings.catalogue.system import FILE_UNREADABLE
from farmd.base.findings.finding import refusal

MODULE_EDIT_OVERTAKEN = refusal(
    "change-overtaken",
    "module {module}",
    "somebody has changed it while your editor was open",
    "See `farmctl history`, and edit it again. Your edit is kept in {kept}",
)
EDIT_BLOCKS_ROLLBACK = EDIT_DROPS_MEMBER.variant(
    about="rollback",
    text="this node has an edit that is not in force",
    remedy="To drop it, take back what `farmctl apply --dry-run` shows, and run `farmctl node reload`. To undo the "
    "last change on all "
    "nodes instead, run `farmctl rollback {number}`",
)
REVISION_TAKEN_BACK = CONFIRMED_TOO_LATE.variant(
    about="rollback",
    text="revision {number} was never confirmed, and somebody has taken it back already",
    remedy="See `farmctl history`. To have it again, run `farmctl rollback {number}`",
)
LAST_CHANGE_UNDONE = CONFIRMED_TOO_LATE.variant(
    about="rollback",
    text="{cause}, so farmd has undone it already",
    remedy="To undo another change, name one that `farmctl history` shows",
)
OTHER_EDITS = EDIT_DROPS_MEMBER.variant(
    about="{files:,}",
    text="it has an edit on this node that nobody has applied",
    remedy="See `farmctl apply --dry-run`; then run `farmctl apply`, or take the edit back",
)
CHANGE_UNDER_WAY = refusal(
    "change-under-way",
    "the configuration",
    "somebody else is changing it right now",
    "Look at that change in a moment with `farmctl history`, then apply your change",
)
CHANGE_OVERTAKEN = MODULE_EDIT_OVERTAKEN.variant(
    about="the configuration",
    text="{by} has changed it meanwhile (revision {number}: {why})",
    remedy="Look at that change with `farmctl history`; then apply your change again",
)
AWAITS_CONFIRMATION = refusal(
    "awaits-confirmation",
    "the configuration",
    "revision {number}, by {by}, is not confirmed yet ({why})",
    "Keep it with `farmctl cluster confirm`, or take it back with `farmctl rollback`. Then make your change again",
)
TOO_FEW_REACHED = refusal(
    "too-few-voters-reached",
    "the configuration",
    "only {reached} of {voters} voters in farm.toml can be reached, and the others may be changing it too",
    "Bring them back; or add --alone: if both sides change it, the later change wins everywhere. If farm.toml "
    "names nodes that never existed, delete their [[member]] tables and run `farmctl apply --alone`",
)
MODULES_TOO_LARGE = TOO_LARGE.variant(about="{folder}", text="the modules have more than {most_kib} KiB")
NO_NEW_KEY = refusal("no-new-key", "the keys", "there is no new key yet", "Run `farmctl cluster rekey`")
CHANGE_NOT_TAKEN = refusal("change-not-taken", "{subject}", "{cause}", "{remedy}")
TOO_FEW_HAVE_REVISION = refusal(
    "too-few-voters-have-revision",
    "the configuration",
    "only {reached} of {voters} voters have revision {number}: {cause}",
    "Fix that. Nodes that have the revision pass it on; if `farmctl history` lacks it then, make the change again",
    raises=PeerError,
)
NO_SUCH_REVISION = refusal(
    "no-such-revision",
    "revision {number}",
    "this node does not have that revision",
    "See `farmctl history`",
    raises=NotFound,
)
NO_SUCH_CHANGE = NO_SUCH_REVISION.variant(about="{name}", text="this node's history has no such change")
NOTHING_BEFORE_RELEASE = NO_SUCH_REVISION.variant(about="{name}", text="this node keeps no release from before it")
BAD_CHANGE_NAME = refusal(
    "bad-change-name",
    "{name}",
    "that is not the name of a change",
    "Give one that `farmctl history` shows, such as release-5 or config-7, or `release` or `config` for the last one",
    raises=BadRequest,
)
NOTHING_TO_UNDO = ONLY_KEYS_DIFFER.variant(
    about="{name}", text="it has changed no settings and no module", remedy="Name another one of `farmctl history`"
)
UNDO_BRINGS_REJECTED_BACK = CONFIRMED_TOO_LATE.variant(
    about="{name}",
    text="farmd has made it to undo a rejected change",
    remedy="To have that change after all, make it again. To go further back, name an earlier one of `farmctl history`",
)
CLUSTER_FILE_UNREADABLE = FILE_UNREADABLE.variant(remedy="Run farmd as root", raises=FarmError)
CLUSTER_FILE_MISSING = CLUSTER_FILE_UNREADABLE.variant(remedy="Copy it from another node")
