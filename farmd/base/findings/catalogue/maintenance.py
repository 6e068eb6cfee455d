# SPDX-License-Identifier: Apache-2.0
"""Findings about the maintenance of an application."""

from farmd.base.errors import BadRequest, NotFound, TimedOut
from farmd.base.findings.finding import error, refusal

MAINTENANCE_OVERRUN = error(
    "maintenance-overrun",
    "the maintenance of {module} for {what} lasts longer than expected, so visitors and jobs wait",
    "Add `--attach` to its command to see what it waits for, as in `farmctl deploy --attach`. `--abort` takes it back",
    runbook="maintenance",
)
NOT_A_SITE = refusal(
    "not-a-site",
    "{module}",
    "this is no application, and no module with a [site] table",
    "Name one of these: {known}",
    raises=NotFound,
)
CANNOT_HOLD = refusal(
    "cannot-hold",
    "maintenance of {module}",
    "farmd on {old} is too old to hold requests",
    "Run `farmctl upgrade` first",
)
SUSPENSION_FAILED = refusal(
    "suspension-failed",
    "maintenance of {module}",
    "it has not come to rest in time: {cause}",
    "Look at that node with `farmctl status`, and try again",
    raises=TimedOut,
)
NOT_A_MAINTENANCE = refusal(
    "not-a-maintenance",
    "maintenance",
    "{what} is not valid",
    "Use `farmctl module maintenance`",
    raises=BadRequest,
)
