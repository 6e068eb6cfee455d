# SPDX-License-Identifier: Apache-2.0
"""The list of maintenances that all nodes keep, and what follows from it for an application. Pure.

Each application has two entries at most, a person's and an operation's. An entry that has ended stays, so that a node
which was away learns of the end.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass

from farmd.base.findings.catalogue.maintenance import NOT_A_MAINTENANCE
from farmd.base.net.codec import from_json, to_json
from farmd.model.maintenance import MaintenanceData, MaintenancePhase
from farmd.modules.proxy.holds import RequestHold

FILE = "maintenance.json"


@dataclass(frozen=True, slots=True, order=True)
class Maintenance:
    """One entry. Of two with the same `key`, the greater counts."""

    module: str
    by_operation: bool
    version: int = 0
    phase: MaintenancePhase = MaintenancePhase.OVER
    what: str = ""
    changed_s: int = 0
    overruns_s: int = 0
    """This and `changed_s` are seconds since 1970."""

    @property
    def key(self) -> str:
        """The entry's name in the list."""
        return f"{self.module}/{'operation' if self.by_operation else 'person'}"

    @property
    def is_open(self) -> bool:
        """Whether the maintenance is under way."""
        return self.phase is not MaintenancePhase.OVER

    @property
    def stops_jobs(self) -> bool:
        """Whether timers must start no job, and the workers with one instance must stop."""
        return self.phase in (MaintenancePhase.FINISHING, MaintenancePhase.HOLDING, MaintenancePhase.SUSPENDED)

    def changed(self, phase: MaintenancePhase, wall_s: float, what: str = "", expected_s: int = 0) -> Maintenance:
        """Return the entry that follows this one, also if the clock `wall_s` is behind. "" keeps its `what`."""
        version, now_s = max(self.version + 1, int(1000 * wall_s)), int(wall_s)
        return Maintenance(self.module, self.by_operation, version, phase, what or self.what, now_s, now_s + expected_s)

    def as_data(self, wall_s: float) -> MaintenanceData:
        """Return the entry for a status at the time `wall_s`."""
        return MaintenanceData(
            module=self.module,
            by_operation=self.by_operation,
            phase=self.phase,
            what=self.what,
            version=self.version,
            seconds=round(abs(wall_s - self.changed_s), 1),
            has_overrun=self.by_operation and self.is_open and wall_s > self.overruns_s + 1,
        )


Maintenances = Mapping[str, Maintenance]


def entry_of(entries: Maintenances, module: str, *, by_operation: bool) -> Maintenance:
    """Return a person's or an operation's entry for `module`; one that is over if the list has none."""
    blank = Maintenance(module, by_operation)
    return entries.get(blank.key, blank)


def request_holds(entries: Maintenances) -> dict[str, RequestHold]:
    """Return what the proxies do with the requests of each module whose visitors are not served."""
    holds: dict[str, RequestHold] = {}
    for entry in entries.values():
        if entry.phase not in (MaintenancePhase.OVER, MaintenancePhase.FINISHING):
            # The server of the static files stops with the application.
            hold = RequestHold(waits=entry.by_operation, passes_static=not entry.by_operation)
            holds[entry.module] = hold.joined(holds.get(entry.module))
    return holds


def merged(ours: Maintenances, theirs: Maintenances) -> Maintenances:
    """Return the newer entry for each key of both lists."""
    return {**ours, **{key: max(entry, ours.get(key, entry)) for key, entry in theirs.items()}}


def render(entries: Maintenances) -> str:
    """Return the list as JSON."""
    return json.dumps([to_json(entries[key]) for key in sorted(entries)])


def parse(text: str) -> Maintenances:
    """Return the list whose JSON is `text`. Raises BadRequest."""
    try:
        return {entry.key: entry for entry in from_json(list[Maintenance], json.loads(text), is_strict=True)}
    except (LookupError, TypeError, ValueError, RecursionError):
        raise NOT_A_MAINTENANCE.error(what="the list") from None
