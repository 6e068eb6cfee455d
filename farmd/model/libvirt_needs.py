# SPDX-License-Identifier: Apache-2.0
"""Values about a libvirt guest that the daemon, the commands and the diagnosis share."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TypedDict

GUEST_CHECK = "guest.power"
"""The check that fails while a guest rests: it is shut down or paused on purpose, or fenced."""


@dataclass(frozen=True, slots=True)
class GuestNeeds:
    """A guest by its `definitions`: libvirt's XML for its next boot, and for its present run if it has one."""

    definitions: list[str]
    processor: str
    """The `<cpu>` that the guest's saved memory needs; "" if any will do."""
    own_paths: list[str]
    """The files and folders that the mirror brings."""
    neighbours: list[str]
    """The guests of the other modules that the node may have to run."""
    new_folder: str = ""
    """Only for a guest that has no module yet: where the node needs room for `new_bytes`."""
    new_bytes: int = 0


class GuestObstacle(TypedDict):
    """One thing that would stop a guest's failover or move, and the next step."""

    cause: str
    step: str


class GuestObstaclesData(TypedDict):
    """kind GuestNeeds: why the answering node could not run a guest."""

    obstacles: list[GuestObstacle]
