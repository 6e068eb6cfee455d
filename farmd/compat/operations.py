# SPDX-License-Identifier: Apache-2.0
"""Operations beside release 43bfc5d9 and those before it, which have logs of operations, but no records."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from farmd.base.net.codec import to_json
from farmd.client import Client
from farmd.model.operations import OperationPhase, OperationProgress, OperationRecord


def former_deployments(state_dir: Path, me: str) -> list[OperationRecord]:
    """Return a record for each log of a deployment that an earlier release has left on the node `me`.

    The run number 0 says that the log lies in the old folder. The log, not the record, tells how it has ended.
    """
    idents = [log.stem for log in (state_dir / "deployments").glob("*.txt") if log.stem.isdecimal()]
    former = OperationRecord("", "deploy", "deployment", "deploy", "", me, {}, phase=OperationPhase.FAILED, run=0)
    return [replace(former, ident=ident, failure="its log has no result") for ident in idents]


def downgraded_progress(leader: Client, record: OperationRecord, after: int) -> OperationProgress:
    """Return the steps of the upgrade `record` after the first `after`, from a `leader` that it has downgraded."""
    steps = leader.upgrade_state().data["steps"][after:]
    return OperationProgress(record=to_json(record), holds_lock=True, steps=steps)
