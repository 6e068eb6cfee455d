# SPDX-License-Identifier: Apache-2.0
"""Findings about what an application has on its primary and lacks on its standby."""

from farmd.base.findings.catalogue.databases import DATA_ONLY_IN_MEMORY
from farmd.base.findings.catalogue.libvirt_guests import GUEST_UNPROTECTED, STANDBY_CANNOT_RUN_GUEST
from farmd.base.findings.catalogue.modules import DATA_NOT_MIRRORED
from farmd.base.findings.catalogue.stacks import IMAGE_MISSING
from farmd.base.findings.finding import Severity, data_risk, error, refusal, warning

_LOCAL = "with `farmctl module edit {module}`"

WRITES_NOT_MIRRORED = data_risk(
    "writes-not-mirrored",
    "module {module} has written {files:,}, and {standby} gets no copy",
    "{options:?If it needs that after a failover, run `farmctl module change {module} {options}` on the primary. }"
    "If {standby} can do without, add {local:,} to `local` "
    + _LOCAL
    + ". If it writes there no more, delete the files",
    runbook="switchover-refused",
    logged_as="module.unfit",
    varying=("files",),
)
LINKED_WRITES_NOT_MIRRORED = WRITES_NOT_MIRRORED.variant(severity=Severity.ERROR)
"""The mirrored data lead to these files by a link, as to a tablespace. So they are no stray files."""
_MOUNT_IN_MIRROR = (
    "Copy the data into a folder below {directory}, and mount that folder in its place. If it is no data, mount it "
    "read-only or as a tmpfs"
)
CONTAINER_DATA_NOT_MIRRORED = error(
    "container-data-not-mirrored",
    "module {module} keeps data in {places}, and {standby} gets no copy",
    _MOUNT_IN_MIRROR + ", or add {local:,} to `local` " + _LOCAL,
    runbook="containers",
    logged_as="module.unfit",
)
CONTAINER_WRITES_NOT_MIRRORED = CONTAINER_DATA_NOT_MIRRORED.variant(
    severity=Severity.DATA_RISK,
    text="module {module} has written {places}, which has no volume, and {standby} gets no copy",
    remedy="If it needs that after a failover, mount a folder below {directory} there. If {standby} can do without, "
    "add {local:,} to `local` " + _LOCAL,
    varying=("places", "local"),
)
STACK_DATA_NOT_MIRRORED = CONTAINER_DATA_NOT_MIRRORED.variant(
    remedy="To keep them, {step}. If they may be lost, add {name} to `disposable` with `farmctl module edit {module}`"
)
STACK_WRITES_NOT_MIRRORED = STACK_DATA_NOT_MIRRORED.variant(severity=Severity.DATA_RISK, varying=("places",))
CONTAINERS_NOT_EXAMINED = warning(
    "containers-not-examined",
    "farmd cannot tell whether the containers of module {module} keep all their data in the mirror: {cause}",
    "See that root's `docker ps` or `podman ps` lists them, and give each a `--name` in the unit. Until then, check "
    "that all their writable mounts lie below {directory}",
    runbook="containers",
)
CONTAINER_DATA_OUTSIDE = refusal(
    "container-data-outside",
    "{unit}",
    "it keeps data in {places}, which would not be replicated, so a failover would start without them",
    _MOUNT_IN_MIRROR + ". {options:?A folder of this node can also be mirrored where it is: {options}. }"
    "Then restart {unit}, and add it again",
    runbook="containers",
)
_NO_POLICY = "Remove `--restart` from the unit, or `restart` and `restart_policy` from the Compose file, on both nodes"
CONTAINER_RESTARTS_ITSELF = refusal(
    "container-restarts-itself",
    "{unit}",
    "it has a restart policy ({containers}), by which the engine would start it on the standby after a boot",
    _NO_POLICY + ": farmd restarts it. Then have {unit} make its containers anew, and add it again",
    runbook="containers",
)
RESTART_POLICY_REMOVED = warning(
    "container-restart-policy",
    "module {module} has started {containers} with a restart policy. farmd has taken that away on {me}, or the engine "
    "would start the module on a standby after a boot",
    _NO_POLICY + ", and run `farmctl module restart {module}`. Give the module a check for each container that may end",
    runbook="containers",
)
RESTART_POLICY_STAYS = RESTART_POLICY_REMOVED.variant(
    severity=Severity.ERROR,
    text="the engine on {me} would start {containers} of module {module} after a boot, also on a standby, and farmd "
    "cannot take that restart policy away: {cause}",
    remedy=_NO_POLICY + ". Then remove the containers on the standby, and run `farmctl module restart {module}`",
)
FOREIGN_LISTENER = error(
    "foreign-listener",
    "module {module} does not answer at its port {port}: {program} does, and {standby} may get no copy of its data",
    "Stop {program}, or add it to `services` " + _LOCAL + ". After a major upgrade, see `farmctl help change-database`",
    runbook="switchover-refused",
    logged_as="module.unfit",
)
STANDBY_SETTINGS_DIFFER = error(
    "standby-settings-differ",
    "module {module} would run with other settings on {standby}: {files:,} is not as on {primary}",
    "Give both nodes the same settings, or mirror their directory with `farmctl module change {module} "
    "--add-directory PATH`. If they have to differ, add the file to `local` " + _LOCAL,
    runbook="switchover-refused",
    logged_as="module.unfit",
    nodes_in="standby",
)
_SAME_NUMBERS = (
    "Give them the same numbers on {standby} as here, with `useradd -u`, `usermod -u` or `groupmod -g`. `id NAME` "
    "shows them"
)
STANDBY_USERS_DIFFER = error(
    "standby-users-differ",
    "module {module} would give files to the wrong people on {standby}, which lacks or has other numbers for {owners}",
    _SAME_NUMBERS,
    runbook="switchover-refused",
    logged_as="module.unfit",
    nodes_in="standby",
)
FILE_USERS_DIFFER = refusal(
    "file-users-differ",
    "module {module}",
    "{standby} lacks or has other numbers for {owners}, so a failover would give files to the wrong people",
    _SAME_NUMBERS,
    runbook="switchover-refused",
)
STANDBY_VERSION_DIFFERS = warning(
    "standby-version-differs",
    "module {module} has another version of {packages} on {standby}",
    "Install the update on both nodes",
    runbook="change-database",
    nodes_in="standby",
)
LOSES_DATA = (DATA_NOT_MIRRORED, LINKED_WRITES_NOT_MIRRORED, CONTAINER_DATA_NOT_MIRRORED, FOREIGN_LISTENER)
"""With one of these errors, a module that moves leaves data behind."""
WRITES_OUTSIDE = (WRITES_NOT_MIRRORED, CONTAINER_DATA_NOT_MIRRORED)
"""With one of these no drill passes, even if it refuses no move: the application may start without its data."""
STOPS_DRAIN = (
    *LOSES_DATA,
    DATA_ONLY_IN_MEMORY,
    STANDBY_USERS_DIFFER,
    IMAGE_MISSING,
    GUEST_UNPROTECTED,
    STANDBY_CANNOT_RUN_GUEST,
)
STANDBY_LACKS = (*STOPS_DRAIN, STANDBY_SETTINGS_DIFFER)

STANDBY_LACKS_FILES = refusal("standby-lacks-files", "{action}", "{cause}", "{remedy}", runbook="switchover-refused")
DRAIN_WOULD_LOSE_DATA = refusal(
    "drain-would-lose-data",
    "drain {node}",
    "{cause}",
    "{remedy}. To move it without that, use --force",
    runbook="switchover-refused",
)
