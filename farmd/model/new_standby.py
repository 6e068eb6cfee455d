# SPDX-License-Identifier: Apache-2.0
"""Values about giving a mirror a new standby, which the daemon and the operation share."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TypedDict

NEW_STANDBY = "new-standby"
"""The kind of the operation."""
BY_ITSELF = "farmd"
"""Who begins it, in records and in the history."""


@dataclass(frozen=True, slots=True)
class StandbyOrder:
    """`node` takes the place of the `standby` of `module`. If they are the same, only copy and drill are repeated."""

    module: str
    node: str
    standby: str
    tried: list[str] = field(default_factory=list)
    """The nodes on which the attempts before this one have failed, one entry for each attempt."""


@dataclass(frozen=True, slots=True)
class SpareNeeds:
    """What a primary knows of its application, and a spare must match."""

    sizes: list[int]
    """The bytes in each mirrored directory."""
    packages: dict[str, str] = field(default_factory=dict)
    """The version of each package that brings the application."""
    programs: list[str] = field(default_factory=list)


class SpareLack(TypedDict):
    """One reason why a node cannot become a standby, and the next step. Programs go by `reason`."""

    reason: str
    cause: str
    step: str
