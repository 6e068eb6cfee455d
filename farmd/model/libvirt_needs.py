# SPDX-License-Identifier: Apache-2.0
"""Values about a libvirt guest that the daemon, the commands and the diagnosis share."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import TYPE_CHECKING, TypedDict

if TYPE_CHECKING:
    from farmd.model.answers import ModuleData

GUEST_CHECK = "guest.power"
"""The check that fails while a guest rests: it is shut down or paused on purpose, or fenced."""


class GuestStanding(StrEnum):
    """How a guest is on its primary."""

    BOOTED = "booted"
    RESUMED = "resumed"
    """It runs on with the memory that it had before its unit started."""
    FENCED = "fenced"
    PAUSED = "paused"
    STALLED = "stalled"
    """A full or failed disk has paused it."""
    SHUT_DOWN = "shut-down"


AT_REST = (GuestStanding.PAUSED, GuestStanding.STALLED, GuestStanding.SHUT_DOWN)
"""A guest stays so until a person acts."""


def guest_change(before: ModuleData, after: ModuleData) -> str:
    """Return how a move has changed a guest, such as "is paused, and ran before"; "" if it has not, or nobody knows."""
    was, now = before.get("guest"), after.get("guest")
    if now is None or now == GuestStanding.FENCED:
        return ""
    is_now = {GuestStanding.BOOTED.value: "has booted anew", GuestStanding.RESUMED.value: "runs"}.get(now, f"is {now}")
    if was in (GuestStanding.PAUSED, GuestStanding.SHUT_DOWN):
        return "" if now == was else f"{is_now}, and was {was} before"
    if before["serving"]:
        return "" if now == GuestStanding.RESUMED else f"{is_now}, and ran before"
    # A guest that fails its checks is meant to boot.
    return f"{is_now}, and ran before" if was and now in AT_REST and now != was else ""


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
