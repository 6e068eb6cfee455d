# SPDX-License-Identifier: Apache-2.0
"""The values with which a deployment judges a migration, and finds the data of an earlier release."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, TypedDict

BEFORE, UNDONE = "before", "undone"
"""The first word of a copy's name: the data before a migration, or those that a rollback has replaced."""
_KEPT_COPIES = 2


class MigrationWay(StrEnum):
    """How a release with a migration reaches the nodes."""

    AUTO = "auto"
    ROLLING = "rolling"
    MAINTENANCE = "maintenance"


@dataclass(frozen=True, slots=True)
class DataLineage:
    """Which data a release can use. Each version of an application passes this on."""

    schema: str = ""
    """The stamp of the last migration that older code cannot live with. Releases with equal stamps share their data."""
    copies: Mapping[str, str] = field(default_factory=dict)
    """For earlier stamps, oldest first, the name of the copy that has the data as they were last under that stamp."""
    stamp: str = ""
    """That of the last deployment or rollback in maintenance. By it, a cut-off one tells whether it is published."""

    def after(self, stamp: str, schema: str, copy: str) -> DataLineage:
        """Return the lineage when the maintenance `stamp` has taken the data to `schema`, and left `copy`, if any."""
        copies = {earlier: name for earlier, name in self.copies.items() if earlier not in (schema, self.schema)}
        copies |= {self.schema: copy} if copy else {}
        return DataLineage(schema, dict(list(copies.items())[-_KEPT_COPIES:]), stamp)

    def expired_by(self, later: DataLineage) -> list[str]:
        """Return the copies that `later` has no use for. What a rollback has replaced is nowhere else, and stays."""
        return [name for name in self.copies.values() if name not in later.copies.values() and name.startswith(BEFORE)]


@dataclass(frozen=True, slots=True)
class SchemaChange:
    """One thing that a migration does."""

    text: str
    is_harmless: bool
    """The old code goes on working after it."""


@dataclass(frozen=True, slots=True)
class RehearsalOrder:
    """Run the `migrate` of `application` in the folder `build`, on a clone of a standby's replica."""

    application: str
    build: str
    within_s: int
    ident: str
    """Tells a new order from one that is repeated to ask for its result."""


@dataclass(frozen=True, slots=True)
class Rehearsal:
    """How a migration has gone on a clone."""

    seconds: float = 0.0
    changes: tuple[SchemaChange, ...] = ()
    output: tuple[str, ...] = ()
    """The last lines of a `migrate` that has failed."""
    failure: str = ""
    doubt: str = ""
    """Why the rehearsal says nothing about the real migration."""


class RehearsalData(TypedDict):
    """kind Rehearsal: the result of a `RehearsalOrder`."""

    result: dict[str, Any] | None
    """The fields of `Rehearsal`. None while it waits or runs."""
