# SPDX-License-Identifier: Apache-2.0
"""Resources: what checks say about the things that a module needs."""

from __future__ import annotations

from enum import StrEnum


class ResourceState(StrEnum):
    """What a check says. `init` is the state before its first answer."""

    INIT = "init"
    UP = "up"
    DOWN = "down"
    UNKNOWN = "unknown"
