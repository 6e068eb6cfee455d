# SPDX-License-Identifier: Apache-2.0
"""What sync agents ask of each other, since f4aa1ade."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from farmd.base.net.declared import DeclaredCall, Reply
from farmd.sync.changes import CheckedChanges
from farmd.sync.copying import Owners, Renumbering
from farmd.sync.node import SyncWork
from farmd.sync.versions import PeerVersions, Version


@dataclass(frozen=True, slots=True)
class LockAnswer:
    """What a node holds, and whether it can take part in a publication."""

    versions: PeerVersions
    is_ready: bool


@dataclass(frozen=True, slots=True)
class ChangesSince:
    """A node's versions of a path. Without `changes`, everything must be compared."""

    history: Sequence[Version]
    changes: CheckedChanges | None
    owners: Owners


@dataclass(frozen=True, slots=True)
class NewVersion:
    """A version that the sender has in its store. Without `changes`, everything must be compared."""

    version: Version
    changes: CheckedChanges | None
    owners: Owners


class SyncPeerCall(DeclaredCall[Reply]):
    """A call to another node's sync agent."""


class ExchangeVersions(SyncPeerCall[PeerVersions], name="hear"):
    """Learn these versions, and return yours."""

    newest: Mapping[str, Version]


class FetchVersion(SyncPeerCall[list[str] | None], name="fetch", reply_key="only"):
    """Return the names to compare, or None for all. Then be the source of a pass, on this connection."""

    path: str
    version: Version
    changes: CheckedChanges | None
    renumbering: Renumbering


class LockNode(SyncPeerCall[LockAnswer], name="lock"):
    """Hold this node's lock until the connection ends. The calls below need it."""

    work: SyncWork


class GetChanges(SyncPeerCall[ChangesSince], name="offer"):
    """Return what has changed since this version."""

    path: str
    since: Version


class PrepareVersions(SyncPeerCall[None], name="prepare"):
    """Fetch, stage and validate these versions. A connection that ends before the commit undoes that."""

    offers: Mapping[str, NewVersion]
    may_overwrite: bool


class CommitVersions(SyncPeerCall[None], name="commit"):
    """Switch to the prepared versions."""


class UnlockNode(SyncPeerCall[None], name="unlock"):
    """End the connection, without an answer."""
