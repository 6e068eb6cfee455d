# SPDX-License-Identifier: Apache-2.0
"""Findings about two nodes without a tiebreaker."""

from farmd.findings.finding import error

WAITS_AFTER_BOOT = error(
    "waits-after-boot",
    "{me} has not heard {others} since its boot, so it serves nobody: it may have been removed while it was off",
    "Start {others}. If that cannot be, and {me} is still a member, run `farmctl undrain {me} --alone`",
    runbook="no-quorum",
)
