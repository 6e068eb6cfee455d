# SPDX-License-Identifier: Apache-2.0
"""Finds out who has drained a node beside release 43bfc5d9, whose drains have no owners."""

from __future__ import annotations

import json
from pathlib import Path

from farmd.daemon.runtime.peers import ClusterNodes

_PAGE = 1000
"""The most events that a node sends in one answer."""


def drains_of_stored_patch(state_dir: Path) -> dict[str, str]:
    """Return the nodes that an unfinished patch of release 43bfc5d9 has drained, each with the patch's begin."""
    try:
        record = json.loads((state_dir / "patch" / "record.json").read_text())
        return {str(node): str(record["begun_at"]) for node in record["drained"]}
    except (OSError, ValueError, TypeError, LookupError):
        return {}


async def has_person_drained(nodes: ClusterNodes, asked: str, member: str, since: str, owner: str) -> bool:
    """Return whether the events of the node `asked` show a drain of `member` after the time `since`.

    The drains of the operation `owner` do not count: it gives its name as their reason. Raises FarmError.
    """
    after = 0
    while events := (await nodes.call(asked, "GET", f"/v1/events?after={after}&limit={_PAGE}")).data["events"]:
        for event in events:
            is_drain = event["type"] == "drain.requested" and event["data"].get("member") == member
            if is_drain and event["at"] >= since and event["data"].get("reason") != owner:
                return True
        if len(events) < _PAGE:
            break
        after = events[-1]["id"]
    return False
