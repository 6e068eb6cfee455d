# SPDX-License-Identifier: Apache-2.0
"""What the daemon may ask of its node's sync agent."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Annotated

from farmd.base.net.codec import SPARSE
from farmd.base.net.declared import DeclaredCall, Reply
from farmd.files.shared_paths.gate import SyncStatus
from farmd.model.migrations import DataLineage
from farmd.model.sync import SyncHistory, SyncJob

STEERING = ("switch", "revert", "commit", "abort")


@dataclass(frozen=True, slots=True)
class SyncRequest:
    """The options of a sync job that an operator has asked for."""

    paths: Sequence[str] = ()
    """Shared paths, or deployed folders in them. None: all."""
    accept: Collection[str] = ()
    """Of `overwrite`, `empty`, `stale` and `unhealthy`."""
    note: str = ""
    by: str = ""
    scan: bool = False
    version: int = 0
    """Where a rollback leads; 0: to the version before the newest."""
    source: Annotated[str, SPARSE] = ""
    """The folder that a deployment publishes. Its one path may then lie below a shared path."""
    owner: Annotated[str, SPARSE] = ""
    """USER or USER:GROUP, to whom a deployment gives its files."""
    roll: Annotated[str, SPARSE] = ""
    """The rolling operation that steers the job from node to node. Its discard undoes only what it tried to publish."""
    prefers_turns: Annotated[bool, SPARSE] = False
    """Only report the step `needs-turns`, if a rolling operation would serve clients better."""
    is_exact: Annotated[bool, SPARSE] = False
    """`source` is an archive's content or a finished release, so nothing is left out of it."""
    only_builds: Annotated[bool, SPARSE] = False
    """Have each node build the application's release, while no lock is held, and publish nothing."""
    is_migration_empty: Annotated[bool, SPARSE] = False
    """The release's `migrate` is known to change nothing, so the history does not mark it."""
    data: Annotated[DataLineage | None, SPARSE] = None
    """The lineage of the new version, if the caller has changed the application's data to fit it."""
    failure: Annotated[str, SPARSE] = ""
    """For `restate`: why a deployment has failed before its release was staged."""


class SyncAgentCall(DeclaredCall[Reply]):
    """A call from the daemon to the sync agent."""


class GetSyncStatus(SyncAgentCall[SyncStatus], name="status"):
    """Learn the view's members and when this node was last away, and return the status."""

    members: Sequence[str]
    away_ns: int


class BeginSyncJob(SyncAgentCall[SyncJob], name="begin"):
    """Begin to publish, deploy, compare, roll back or discard."""

    verb: str
    request: SyncRequest


class GetSyncJob(SyncAgentCall[SyncJob], name="job"):
    """Return a job without its first `after` steps."""

    job: str
    after: int


class SteerSyncJob(SyncAgentCall[SyncJob], name="steer"):
    """Give a deployment one of the commands in `STEERING`. A step of the job says how that went."""

    job: str
    command: str
    node: str
    cause: Annotated[str, SPARSE] = ""
    """Of an `abort`."""


class GetSyncHistory(SyncAgentCall[SyncHistory], name="history"):
    """Return the versions that this node keeps, the newest first."""


class EndSyncAgent(SyncAgentCall[None], name="end"):
    """End the process, if it is idle or only builds a release."""
