# SPDX-License-Identifier: Apache-2.0
"""The shapes of the API's answers about changing a module's mirror."""

from __future__ import annotations

from typing import TypedDict


class MirrorChangePlan(TypedDict):
    """kind MirrorChangePlan: a module's next `module.toml`, and what to know about it."""

    text: str
    """Empty if the file stays as it is."""
    notes: list[str]
    restarts: bool
    """The application has to restart."""
    loses: str
    """Why the standby may have the better files in a directory that it would get; or ""."""


class MirrorChangeData(TypedDict):
    """kind MirrorChange: what a module.toml names for its mirror, and how far the answering node is with that."""

    peer: str
    directories: list[str]
    exclude: list[str]
    image_bytes: int
    is_due: bool
    """The mirror here has other directories or exclusions."""
    is_running: bool
    failure: str
    """Why the last attempt has failed; or ""."""


class OwnerIdsData(TypedDict):
    """kind OwnerIds: the numbers of users and groups on the answering server, by name."""

    users: dict[str, int]
    groups: dict[str, int]
