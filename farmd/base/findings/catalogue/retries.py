# SPDX-License-Identifier: Apache-2.0
"""Findings about applications and workers that farmd tries again and again."""

from farmd.base.findings.catalogue.modules import MODULE_WAITS
from farmd.base.findings.finding import error

MODULE_ON_TRIAL = MODULE_WAITS.variant(
    text="module {module} fails again and again: {cause}; {outlook}",
    remedy="Fix that, and it needs no command; see `farmctl logs {module}` and the journal of its services",
)
WORKER_FAILS = error(
    "worker-fails",
    "worker {worker} of {application} fails: {cause}; {outlook}",
    "Fix that, and it needs no command; `farmctl logs {application}` has its last words",
    runbook="module-restarts",
    action="look",
    varying=("cause", "outlook"),
)
