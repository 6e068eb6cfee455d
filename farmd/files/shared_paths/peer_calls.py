# SPDX-License-Identifier: Apache-2.0
"""What sync agents ask of each other.

`has_packs`, `has_turns`, `changes` and `owners` never vary, and only release 7227c079 reads them.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Annotated

from farmd.base.net.codec import SPARSE
from farmd.base.net.declared import DeclaredCall, Reply
from farmd.files.shared_paths.node import SyncWork
from farmd.files.shared_paths.versions import PeerVersions, Version
from farmd.model.rolling import CheckOutcome


@dataclass(frozen=True, slots=True)
class LockAnswer:
    """What a node holds, and whether it can take part in a publication."""

    versions: PeerVersions
    is_ready: bool
    has_packs: bool = True
    has_turns: bool = True
    has_builds: Annotated[bool, SPARSE] = False
    """False from release 7227c079."""


@dataclass(frozen=True, slots=True)
class ChangesSince:
    """A node's versions of a path."""

    history: Sequence[Version]
    root: Annotated[str, SPARSE] = ""
    changes: str | None = None
    owners: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class NewVersion:
    """A version that the sender has in its store."""

    version: Version
    root: str
    site: Annotated[str | None, SPARSE] = None
    """The directory that a deployment fills; None if this is none."""
    changes: str | None = None
    owners: Mapping[str, str] = field(default_factory=dict)


class SyncPeerCall(DeclaredCall[Reply]):
    """A call to another node's sync agent."""


class ExchangeVersions(SyncPeerCall[PeerVersions], name="hear"):
    """Learn these versions, and return yours."""

    newest: Mapping[str, Version]


class FetchBlobs(SyncPeerCall[list[int]], name="blobs", reply_key="lengths"):
    """Return the lengths of these blobs in any order. Then send their bytes in that order."""

    path: str
    digests: list[str]


class FetchImage(SyncPeerCall[bool], name="image", reply_key="has_image"):
    """Return whether you have this image of the stack at `path`. Then send its archive."""

    path: str
    image_id: str


class RunChecks(SyncPeerCall[Sequence[CheckOutcome]], name="checks", reply_key="checks"):
    """Run the modules' checks, and repeat the failing ones for at most so long."""

    within_s: float


class AwaitBuild(SyncPeerCall[str], name="build", reply_key="folder"):
    """Pass on the steps of the build of the release `root` at `path`, and return its folder; "" if there is none."""

    path: str
    root: str
    is_fresh: bool


class LockNode(SyncPeerCall[LockAnswer], name="lock"):
    """Hold this node's lock until the connection ends. The calls below need it."""

    work: SyncWork


class GetChanges(SyncPeerCall[ChangesSince], name="offer"):
    """Return the versions of a path, and the root of the current one."""

    path: str
    since: Version
    has_packs: bool = True


class PrepareVersions(SyncPeerCall[None], name="prepare"):
    """Fetch, stage and validate these versions. A connection that ends before the commit undoes that."""

    offers: Mapping[str, NewVersion]
    may_overwrite: bool
    roll: Annotated[str, SPARSE] = ""
    newest: Annotated[Mapping[str, Version] | None, SPARSE] = None
    """With a `roll`: the newest versions that any member of the view knows of, if all have answered."""
    only_builds: Annotated[bool, SPARSE] = False
    """Only begin an application's build. It outlasts the connection."""


class SwitchTentatively(SyncPeerCall[None], name="switch"):
    """Switch to the prepared versions. A connection that ends before the commit undoes that, too."""

    migrates: Annotated[Sequence[str], SPARSE] = ()
    """The paths whose migrations this node runs."""


class RevertSwitch(SyncPeerCall[None], name="revert"):
    """Undo `SwitchTentatively` now."""


class AbortVersions(SyncPeerCall[None], name="abort"):
    """Give the prepared versions up, and go back at once if need be. A `cause` goes into the history."""

    cause: str
    has_migrated: Annotated[bool, SPARSE] = False


class CommitVersions(SyncPeerCall[None], name="commit"):
    """Make the prepared versions count, and switch to them."""


class UnlockNode(SyncPeerCall[None], name="unlock"):
    """End the connection, without an answer."""
