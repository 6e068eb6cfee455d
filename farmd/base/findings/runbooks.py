# SPDX-License-Identifier: Apache-2.0
"""From a finding's code to the page of the manual that helps."""

from __future__ import annotations


def runbook_of(code: str) -> str:
    """Return the runbook's topic for the finding `code`; "" if it has none, or only a later release knows the code."""
    if not code:
        return ""
    from farmd.base.findings.catalogue import kinds_by_code

    return next((kind.topic for kind in kinds_by_code().get(code, ()) if kind.runbook), "")
