# SPDX-License-Identifier: Apache-2.0
"""`python -m farmd.modules.databases FOLDER`: carries out one `DatabaseJob`, as root."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from farmd.host import tasks
from farmd.model.databases import Product, incoming_name
from farmd.modules.databases import loading, redis
from farmd.modules.databases.job import DatabaseAction, DatabaseJob
from farmd.modules.databases.mariadb import MariaDb
from farmd.modules.databases.postgresql import PostgreSql
from farmd.modules.databases.sql_server import SqlServer


def carry_out(job: DatabaseJob) -> Mapping[str, Any] | None:
    """Do what `job` says, and return its result. Raises FarmError and OSError."""
    if job.database.product is Product.REDIS:
        redis.carry_out(job)
        return None
    server: SqlServer = PostgreSql(job) if job.database.product is Product.POSTGRESQL else MariaDb(job)
    match job.action:
        case DatabaseAction.BEGIN:
            return {"options": server.start()}
        case DatabaseAction.CHECK:
            server.check()
        case DatabaseAction.PROVIDE:
            server.check()
            return {"made": server.provide()}
        case DatabaseAction.LOCK:
            server.lock(job.users)
        case DatabaseAction.MAKE_INCOMING:
            server.drop(incoming_name(job.source))
            server.make_incoming(job.source)
        case DatabaseAction.LOAD:
            loading.load_file(job)
        case DatabaseAction.LOAD_BACKUP:
            loading.load_backup(job, *server.dump_of_copy(job.source))
        case DatabaseAction.MOVE:
            server.move(job.source, job.target)
        case DatabaseAction.DROP:
            server.drop(job.target)
    return None


if __name__ == "__main__":
    tasks.run_task(DatabaseJob, carry_out)
