# SPDX-License-Identifier: Apache-2.0
"""Which nodes are worth asking for their status."""

from __future__ import annotations

from typing import TYPE_CHECKING

from farmd.model.cluster.nodes import SILENT
from farmd.model.cluster.unavailability import Unavailability

if TYPE_CHECKING:
    from farmd.model.answers import FarmStatus


def nodes_to_ask(status: FarmStatus) -> list[str]:
    """Return the other members whose status a diagnosis needs, without silent nodes and those that lack a farmd."""
    heard = (member for member in status["members"] if not member["self"] and member["state"] not in SILENT)
    gone = Unavailability.UNATTENDED.word
    return [member["name"] for member in heard if all(share.get("hindrance") != gone for share in member["groups"])]
