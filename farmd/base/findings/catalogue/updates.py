# SPDX-License-Identifier: Apache-2.0
"""Findings about updates of an application's packages, and about mirrors that an upgrade of farmd has not reached."""

from farmd.base.findings.finding import error, refusal, warning

APPLICATION_UPDATING = error(
    "application-updating",
    "module {module} is being updated on this node, and farmd does not start it here meanwhile",
    "Wait until the package manager, process {pid}, has ended. It may be waiting for an answer",
    runbook="change-database",
)
UPDATE_IN_PLACE = refusal("update-in-place", "module {module}", "{cause}", "Update it in place")
MIRROR_OUTDATED = warning(
    "mirror-outdated",
    "mirror {mirror} still runs the code that farmd had before its upgrade",
    "farmd restarts it when it is a standby that is in sync. On the primary, run `farmctl switchover {mirror}`",
    runbook="reboot#upgrade-farmd",
)
