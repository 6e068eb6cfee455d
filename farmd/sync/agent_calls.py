# SPDX-License-Identifier: Apache-2.0
"""What the daemon may ask of its node's sync agent, since f4aa1ade."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass

from farmd.base.net.declared import DeclaredCall, Reply
from farmd.model.sync import SyncHistory, SyncJob
from farmd.sync.gate import SyncStatus


@dataclass(frozen=True, slots=True)
class SyncRequest:
    """What a person has asked for."""

    paths: Sequence[str] = ()
    """None: all."""
    accept: Collection[str] = ()
    """Of `overwrite`, `empty` and `stale`."""
    note: str = ""
    by: str = ""
    scan: bool = False
    version: int = 0
    """Where a rollback leads; 0: to the version before the newest."""


class SyncAgentCall(DeclaredCall[Reply]):
    """A call from the daemon to the sync agent."""


class GetSyncStatus(SyncAgentCall[SyncStatus], name="status"):
    """Learn the view's members and when this node was last away, and return the status."""

    members: Sequence[str]
    away_ns: int


class BeginSyncJob(SyncAgentCall[SyncJob], name="begin"):
    """Begin to publish, compare, roll back or discard."""

    verb: str
    request: SyncRequest


class GetSyncJob(SyncAgentCall[SyncJob], name="job"):
    """Return a job without its first `after` steps."""

    job: str
    after: int


class GetSyncHistory(SyncAgentCall[SyncHistory], name="history"):
    """Return the versions that this node keeps, the newest first."""


class EndSyncAgent(SyncAgentCall[None], name="end"):
    """End the process, if it is idle."""
