# SPDX-License-Identifier: Apache-2.0
"""The shapes of the answers about shared paths."""

from __future__ import annotations

from typing import Any, NotRequired, TypedDict

FIT_STATES = ("current", "unpublished")
"""The states of a shared path in which its node may have clients."""
CONSOLE_LINK = "console"
"""A link in certbot's directory. The console shows the certificate that it leads to."""


class ChangeData(TypedDict):
    """One name below a shared path that differs."""

    name: str
    """Empty for the shared path itself."""
    kind: str
    """`added`, `removed`, `changed`, `touched` (only its time) or `permissions` (of a directory)."""


class ReleaseData(TypedDict):
    """The version of a shared path that a node has."""

    version: int
    at: str
    by: str
    note: str


class UnprotectedData(TypedDict):
    """What an application has written, or has tried to write, where no other node has it. `~` is its home."""

    application: str
    files: list[str]
    """The first files and folders outside its uploads and its disposable folders."""
    databases: list[str]
    uploaded_databases: list[str]
    refused: list[str]
    """Where it was not allowed to write. `:database` stands for a database of SQLite."""


class SharedPathData(TypedDict):
    """A shared path on one node."""

    path: str
    directory: str
    """`path`, made absolute."""
    version: int
    """The version that this node has; 0: none."""
    newest: int
    """The newest version that this node has heard of."""
    state: str
    """`current`, `unpublished` (it has no version yet), `behind`, `empty`, `unmounted` or `not-reloaded`."""
    change_count: int
    """How many names were changed on this node, and are not published."""
    changes: list[ChangeData]
    """The first of these."""
    removed_count: int
    """How many of all these were deleted."""
    cause: str
    """Why this node does not get out of its state, or why `auto` does not publish its changes."""
    is_certbots: bool
    release: NotRequired[ReleaseData]
    """More about `version`, if there is one."""
    unprotected: NotRequired[UnprotectedData]
    """Of an application, if it has any."""


class SyncData(TypedDict):
    """The shared paths of one node."""

    version: int
    """The highest version of its paths."""
    paths: list[SharedPathData]
    nodes: dict[str, int]
    """The `version` of each node that has shared paths, as the answering node has heard last."""


class VersionData(TypedDict):
    """One publication."""

    number: int
    at: str
    node: str
    by: str
    note: str
    paths: dict[str, int]
    """How many names it changed in each path. A directory that came or went counts once."""
    is_rejected: NotRequired[bool]
    """It broke a check, and farmd has undone it."""
    has_migration: NotRequired[bool]
    """A migration has run for it."""


class RejectedData(TypedDict):
    """A deployment that has failed, and so has not become a version."""

    at: str
    node: str
    by: str
    note: str
    path: str
    cause: str
    has_migration: NotRequired[bool]
    """Its migration has run, and has stayed."""


class SyncHistory(TypedDict):
    """The versions that one node remembers, newest first."""

    versions: list[VersionData]
    rejected: NotRequired[list[RejectedData]]


class SyncStep(TypedDict):
    """One thing that a job has done."""

    step: str
    node: str
    values: dict[str, Any]


class SyncJob(TypedDict):
    """A publication, rollback, discard or comparison that runs or has ended."""

    job: str
    steps: list[SyncStep]
    is_over: bool
    failure: NotRequired[dict[str, Any]]
    """As the data of an `Error`."""
