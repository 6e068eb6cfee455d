# SPDX-License-Identifier: Apache-2.0
"""The places in which the cluster keeps an application's data, and the jobs of a migration on them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Any

from farmd.base.errors import FarmError
from farmd.base.phrases import listed
from farmd.config.durations import parse_seconds
from farmd.config.shared_paths import RELEASE_TIMEOUT_S
from farmd.control.operations.apps import data
from farmd.control.operations.clients import Clients
from farmd.control.operations.databases.servers import DatabaseServer, await_primary, server_of
from farmd.control.operations.progress import Progress, Steps
from farmd.control.operations.tasks import run_on
from farmd.model.tasks import MIGRATION_TASK
from farmd.modules.apps import layout
from farmd.modules.apps.translation import module_values, provided_databases
from farmd.modules.databases.job import MigrationAction, MigrationJob

_JOB_S = 24 * 3600.0
_DOINGS = {
    MigrationAction.KEEP: "make",
    MigrationAction.RESTORE: "bring back",
    MigrationAction.PUT_BACK: "bring back",
    MigrationAction.DISCARD: "delete",
}


@dataclass(frozen=True, slots=True)
class DataStore:
    """An application's SQL databases in one `server`, or without that its `data`."""

    job: MigrationJob
    server: DatabaseServer | None = None

    @property
    def module(self) -> str:
        """The mirror module that has the data."""
        return self.server.module if self.server else self.job.application

    def place_of(self, copy: str) -> str:
        """Return where people find the copy `copy`."""
        if self.job.database:
            return f"the database {listed([f'{name}_{copy}' for name in self.job.database.names])} in {self.module}"
        return str(layout.data_copies(self.job.application) / copy)

    def await_primary(self, cluster: Clients) -> Steps[str]:
        """Return the node that has the data. Raises FarmError if none has them soon."""
        if self.server:
            return await_primary(cluster, self.server)
        return data.await_primary(cluster, self.module)

    def on_primary(self, cluster: Clients, action: MigrationAction, copy: str) -> Steps[None]:
        """Do `action` with the copy `copy`. Raises FarmError."""
        primary = yield from self.await_primary(cluster)
        what = f"{_DOINGS[action]} the copy {copy}"
        yield from run_job(cluster, primary, replace(self.job, action=action, copy=copy), what)


def stores_of(name: str, modules: Mapping[str, str]) -> list[DataStore]:
    """Return the stores of the application `name`, whose module is among `modules`. Redis has no schema."""
    text = modules.get(name, "")
    servers = {
        database: server_of(name, database, modules)
        for database in provided_databases(text).values()
        if database.names or database.module in modules
    }
    job = MigrationJob(MigrationAction.KEEP, name, servers=tuple(sorted({server.host for server in servers.values()})))
    stores = [
        DataStore(replace(job, database=database, unit=server.unit), server)
        for database, server in servers.items()
        if database.names
    ]
    if place := module_values(text).get("application", {}).get("data"):
        stores.append(DataStore(replace(job, data=place)))
    return stores


def migrate_timeout_s(module_text: str) -> float:
    """Return how long `migrate` may take, according to the application's module."""
    timeouts = [table["timeout"] for table in module_values(module_text).get("release", ()) if "timeout" in table]
    return parse_seconds(str(timeouts[0])) if timeouts else RELEASE_TIMEOUT_S


def run_job(cluster: Clients, node: str, job: MigrationJob, what: str) -> Steps[Mapping[str, Any]]:
    """Have `node` do `job`, show what its command has written, and return the result. Raises FarmError."""
    try:
        result = (yield from run_on(cluster, [node], MIGRATION_TASK, job, what=what, within_s=_JOB_S))[node]
    except FarmError as error:
        yield from output_lines(node, error.values.get("output", ()))
        raise
    yield from output_lines(node, result.get("output", ()))
    return result


def output_lines(node: str, lines: Iterable[str]) -> Steps[None]:
    """Yield the `lines` that a command has written on `node`."""
    yield from (Progress("output", f"{node}:   {line}", node, {"line": line}) for line in lines)
