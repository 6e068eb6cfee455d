# SPDX-License-Identifier: Apache-2.0
"""Refusals of `farmctl module run`."""

from farmd.base.findings.finding import refusal

NOT_AN_APPLICATION = refusal(
    "not-an-application",
    "module {module}",
    "it was not deployed from a farm-app.toml, so it has no user and no environment of its own",
    "Run the command directly",
    runbook="application",
)
ONE_OFF_NEEDS_ROOT = refusal(
    "one-off-needs-root", "application {module}", "only root can run a command with its secrets", "Use sudo"
)
ONE_OFF_TOO_EARLY = refusal(
    "one-off-too-early",
    "application {module}",
    "this node cannot run its commands yet: {cause}",
    "Use another node, or see `farmctl status {module}`",
    runbook="application",
)
