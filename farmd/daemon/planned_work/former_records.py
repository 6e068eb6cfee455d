# SPDX-License-Identifier: Apache-2.0
"""Opens what release 43bfc5d9 and those before it have stored of deployments and patches. These records have run 0."""

from __future__ import annotations

import json
from dataclasses import replace
from datetime import datetime
from pathlib import Path

from farmd.base.net.codec import from_json, to_json
from farmd.model.operations import OperationPhase, OperationRecord
from farmd.model.patching import PatchOrder, PatchState


def former_deployments(state_dir: Path, me: str) -> list[OperationRecord]:
    """Return a record for each log of a deployment on the node `me`. Only the log tells how it has ended."""
    idents = [log.stem for log in (state_dir / "deployments").glob("*.txt") if log.stem.isdecimal()]
    former = OperationRecord("", "deploy", "deployment", "deploy", "", me, {}, phase=OperationPhase.FAILED, run=0)
    return [replace(former, ident=ident, failure="its log has no result") for ident in idents]


def former_patch(folder: Path, me: str) -> OperationRecord | None:
    """Convert the record that the node `me` has in its patch `folder`; None if there is none, or it is damaged.

    A patch that has not ended counts as stopped, and can be resumed.
    """
    try:
        file = folder / "record.json"
        stored = json.loads(file.read_text())
        order, state = from_json(PatchOrder, stored["order"]), from_json(PatchState, stored)
        state.has_begun = True
        ident = f"{int(1000 * datetime.fromisoformat(stored['begun_at']).timestamp()):015}"
        return OperationRecord(
            *(ident, "patch", "patch", "patch", stored["by"], me, to_json(order), to_json(state)),
            phase=OperationPhase.DONE if stored["is_done"] else OperationPhase.STOPPED,
            run=0,
            node=state.node,
            deadline_s=file.stat().st_mtime,
            failure="" if stored["is_done"] else stored["failure"] or "it was cut off",
        )
    except (OSError, ValueError, TypeError, LookupError, AttributeError):
        return None
