# SPDX-License-Identifier: Apache-2.0
"""Findings about the new standby that a mirror gets by itself."""

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.changes import ONLY_MEMBERS_DIFFER
from farmd.base.findings.finding import error, refusal, warning

_BY_HAND = "`farmctl module change {module} --with {spare}` on {me}"

# ---- in the status of the primary ----

NEW_STANDBY_PLANNED = warning(
    "new-standby-planned",
    "{module} gets a new standby on {spare} in {wait}, unless {standby} returns",
    f"Bring {{standby}} back, or wait. To begin now, run {_BY_HAND}",
    runbook="change-database#keep-a-spare",
    logged_as="standby.planned",
    varying=("wait",),
)
NEW_STANDBY_HELD = warning(
    "new-standby-held",
    "{module} gets no new standby by itself, because `heal_after` is off",
    f"Bring {{standby}} back, or run {_BY_HAND}",
    runbook="change-database#keep-a-spare",
    logged_as="standby.held",
)
HELD_BY_DRAIN = NEW_STANDBY_HELD.variant(
    text="{module} gets no new standby by itself during the drain of {drained}",
    remedy=f"It goes on when the drain has ended. To begin now, run {_BY_HAND}",
)
HELD_BY_DOUBT = NEW_STANDBY_HELD.variant(
    text="{module} gets no new standby by itself, because the replica on {me} is not known to have every commit",
    remedy=f"See `farmctl status {{module}} --verbose`. If the data on {{me}} are the ones to keep, run {_BY_HAND}",
)
HELD_BY_STOP = NEW_STANDBY_HELD.variant(
    text="{module} gets no new standby while it does not run on {me}", remedy="See `farmctl status {module}`"
)
HELD_BY_LAYOUT = NEW_STANDBY_HELD.variant(
    text="{module} gets no new standby by itself, because a change of its directories waits for a restart",
    remedy=f"Run {_BY_HAND}",
)
HELD_BY_PACKAGE = NEW_STANDBY_HELD.variant(
    text="{module} gets no new standby by itself, because farmd does not rewrite a SafeKit package",
    remedy="Put {spare} in the place of {standby} with `farmctl module edit {module}`",
)
HELD_BY_ERROR = NEW_STANDBY_HELD.variant(
    text="{module} gets no new standby by itself, because farmd cannot examine it on {me}: {cause}",
    remedy="Fix that. farmd tries again by itself",
)
NO_SPARE = warning(
    "no-spare",
    "{module} can get no new standby, because no other node is there",
    "Bring {standby} back, or add a server that has the application: `farmctl invite`. farmd then uses it by itself",
    runbook="change-database#keep-a-spare",
    logged_as="standby.no_spare",
)
SPARE_UNFIT = NO_SPARE.variant(
    text="{node} cannot become the new standby of {module}: {cause}",
    remedy="On {node}: {step}. farmd then uses it by itself",
)
NEW_STANDBY_FAILED = error(
    "new-standby-failed",
    "{module} has not got a working standby on {node}: {cause}",
    "{wait:?farmd tries again in {wait}, on {spare}. }`farmctl module change {module} --attach` shows the last attempt",
    runbook="change-database#keep-a-spare",
    varying=("cause", "wait", "spare"),
)

# ---- files that name the earlier standby ----

FOLDER_NAMES_OTHER_NODES = warning(
    "folder-names-other-nodes",
    "{module} stays on {present}, although the folder names {named}",
    "Write those into the folder. `farmctl module change {module} --with NODE` moves a standby",
    runbook="change-database#keep-a-spare",
)
ONLY_STANDBY_DIFFERS = ONLY_MEMBERS_DIFFER.variant(
    text="it differs only in the standby of a module, and a rollback leaves that where it is",
    remedy="`farmctl module change MODULE --with NODE` moves a standby. `farmctl history` names the earlier changes",
)

# ---- the operation ends ----

NEW_STANDBY_NOT_DUE = refusal(
    "new-standby-not-due",
    "module {module}",
    "it needs no new standby now, or {me} is not its primary",
    "To move its standby, run `farmctl module change {module} --with NODE` on its primary",
    runbook="change-database#keep-a-spare",
)
COPY_STALLED = refusal(
    "new-standby-not-in-sync",
    "module {module}",
    "the copy does not advance: {cause}",
    "See `farmctl --node {node} status {module}`",
    raises=FarmError,
    runbook="replicas-differ#a-resync-is-stuck",
)
DRILL_NOT_PASSED = refusal(
    "new-standby-not-proven",
    "module {module}",
    "{cause}",
    "See `farmctl --node {node} status {module}`",
    raises=FarmError,
    runbook="test-failover",
)
