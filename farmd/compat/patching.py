# SPDX-License-Identifier: Apache-2.0
"""The patches of release 43bfc5d9, which keep a record of their own on one node, and whose drains have no owners.

Such a patch may be under way when this release starts, because its command may have upgraded farmd.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from contextlib import suppress
from datetime import datetime
from pathlib import Path

from farmd.base.errors import FarmError
from farmd.base.net.codec import from_json, to_json
from farmd.client import Client
from farmd.compat.drain_owners import EVENTS_PAGE, shows_persons_drain
from farmd.findings.catalogue.patching import PATCH_RUNS
from farmd.model.operations import OperationPhase, OperationRecord
from farmd.model.patching import DRAIN_OWNER, PatchData, PatchOrder, PatchState

FORMER_UNIT = "farm-patch"
FORMER_CANCEL = "record.cancel"


def read_former_patch(folder: Path, me: str, boot: str) -> OperationRecord | None:
    """Convert the record that the node `me` has in its patch `folder`; None if there is none, or it is damaged.

    The patch counts as running if it has ordered the reboot that has led to the present `boot`. Its run has the number
    0, so that any later copy outranks it.
    """
    try:
        file = folder / "record.json"
        stored, saved_s = json.loads(file.read_text()), file.stat().st_mtime
        order = from_json(PatchOrder, stored["order"])
        state = from_json(PatchState, stored)
        state.has_begun = True
        state.former_drains = dict.fromkeys(state.drained, stored["begun_at"])
        ident = f"{int(1000 * datetime.fromisoformat(stored['begun_at']).timestamp()):015}"
        goes_on = state.node == me and state.old_boot not in ("", boot) and not stored["failure"]
        phase = OperationPhase.RUNNING if goes_on else OperationPhase.STOPPED
        return OperationRecord(
            *(ident, "patch", "patch", "patch", stored["by"], me, to_json(order), to_json(state)),
            phase=OperationPhase.DONE if stored["is_done"] else phase,
            run=0,
            node=state.node,
            deadline_s=saved_s + goes_on * order.healthy_within_seconds,
            request="cancel" if goes_on and (folder / FORMER_CANCEL).exists() else "",
            failure="" if goes_on or stored["is_done"] else stored["failure"] or "it was cut off",
        )
    except (OSError, ValueError, TypeError, LookupError, AttributeError):
        return None


def take_over_former_patch(client: Client, node: str, last_patch: PatchData) -> dict[str, str]:
    """Have `node` forget its `last_patch` if that is a stopped one of the older release. Raises Refused if it runs.

    `client` reaches that node. Return the nodes which that patch has left drained, each with the time of its begin.
    """
    if last_patch.get("operation") or not last_patch["begun_at"] or last_patch["is_done"]:
        return {}
    if last_patch["is_running"]:
        raise PATCH_RUNS.error(node=node)
    client.forget_former_patch()
    return dict.fromkeys(last_patch["drained"], last_patch["begun_at"])


def is_former_drain(clients: Iterable[Client], node: str, since: str) -> bool:
    """Return whether the drain of `node` is still that of the patch which began at `since`.

    It is unless the events of a node, each reached by one of `clients`, show a person's drain or cannot be read.
    """
    with suppress(FarmError):
        for client in clients:
            events = client.events(limit=EVENTS_PAGE).data["events"]
            while len(events) == EVENTS_PAGE and not shows_persons_drain(events, node, since, DRAIN_OWNER):
                events = client.events(after=events[-1]["id"], limit=EVENTS_PAGE).data["events"]
            if shows_persons_drain(events, node, since, DRAIN_OWNER):
                return False
        return True
    return False
