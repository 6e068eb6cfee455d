# SPDX-License-Identifier: Apache-2.0
"""What it may cost to let a node serve without a quorum. Pure."""

from __future__ import annotations

from farmd.model.answers import FarmStatus
from farmd.model.cluster.nodes import SILENT
from farmd.model.mirror.arbiter import SECOND_PRIMARY as SECOND_PRIMARY
from farmd.model.plans import Needs, Risk


def risks_of_serving_alone(status: FarmStatus, me: str) -> tuple[Risk, ...]:
    """Return the risks if the node `me`, which gave `status`, goes on without the nodes that it cannot hear."""
    silent = {member["name"] for member in status["members"] if member["state"] in SILENT}
    primary_of = {mirror["name"] for mirror in status.get("mirrors", ()) if mirror["role"] == "primary"}
    text = "If the silent nodes run, and only cannot be reached, clients get answers from both sides"
    risks = [Risk("served-twice", text, Needs.NOTHING)]
    for module, pair in status.get("pairs", {}).items():
        other = next(node for node in pair if node != me)
        if me not in pair or other not in silent:
            continue
        text = f"Unless {other} is switched off, both it and {me} may write to {module}"
        if module not in primary_of:
            text += f". {me} is not its primary now, so all that {other} wrote without {me} would be lost"
        risks.append(Risk(SECOND_PRIMARY, text, Needs.CODE))
    return tuple(risks)
