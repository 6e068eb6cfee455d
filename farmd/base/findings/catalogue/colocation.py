# SPDX-License-Identifier: Apache-2.0
"""Findings about a module that follows the primary of another."""

from farmd.base.findings.finding import error

MODULES_APART = error(
    "modules-apart",
    "module {module} runs on this node, but {followed}, which it follows, runs on {primary}",
    "`farmctl --node {primary} status {module}` says whether it can run there. "
    "To bring {followed} here instead, run `farmctl switchover {followed}` on {primary}",
    runbook="own-service#keep-an-application-beside-its-database",
)
