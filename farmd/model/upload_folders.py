# SPDX-License-Identifier: Apache-2.0
"""The API's answers about upload folders."""

from __future__ import annotations

from typing import NotRequired, TypedDict

UPLOADS_CONDITION = "uploads"
KEPT_DAYS = 14
"""A node keeps a file for this long after another node has deleted or overwritten it."""


class UploadFolderData(TypedDict):
    """One upload folder on the answering node."""

    module: str
    path: str
    state: str
    """`current`; `behind`, which keeps clients away; `starting`; or `halted`."""
    held_files: NotRequired[int]
    """So many files are gone here, and their deletion on the other nodes waits for a person. The state is `behind`."""
    files: int
    lacking_files: int
    """Files and deletions of other nodes that this node knows of, and has not applied."""
    behind_seconds: int
    """For how long this node has lacked something that a living node has."""
    free_bytes: int
    conflicts: int
    kept_in: str
    """The folder whose `kept` has deleted and overwritten files, and whose `conflicts` has the losers of conflicts."""


class HeldDeletionData(TypedDict):
    """kind HeldDeletion: the deletion that a person has decided on. The node carries the decision out in a moment."""

    path: str
    files: int


class KeptFile(TypedDict):
    """The oldest version of a file that the answering node has set aside within some time."""

    name: str
    kept_at: int
    """In seconds since 1970."""
    is_missing: bool
    """The upload folder has no file of this name now."""
    is_same: bool
    """The upload folder has this very version now."""


class KeptFilesData(TypedDict):
    """kind KeptFiles: some of the files that other nodes have deleted or overwritten, sorted by name."""

    files: list[KeptFile]
    has_more: bool


class UndeletedData(TypedDict):
    """kind Undeleted: the outcome of bringing kept files back."""

    restored: int
    failures: list[str]
