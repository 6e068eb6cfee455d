# SPDX-License-Identifier: Apache-2.0
"""Finds out what a release would do, while the old one serves: builds it, and rehearses its migration.

Nothing here changes the live release or its data, so other operations may run meanwhile.
"""

from __future__ import annotations

import math
import secrets
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.migrations import REHEARSAL_FAILED
from farmd.base.findings.catalogue.sync import NO_SUCH_SYNC_JOB, SYNC_UNREACHABLE
from farmd.base.net.codec import from_json, to_json
from farmd.base.phrases import counted
from farmd.base.terminal import printable
from farmd.config.app.values import AppConfig
from farmd.control.operations import clock
from farmd.control.operations.apps.provisions import AppNeeds
from farmd.control.operations.apps.stores import DataStore, migrate_timeout_s, output_lines, run_job, stores_of
from farmd.control.operations.clients import Clients
from farmd.control.operations.databases import logins
from farmd.control.operations.deploying.sync import FollowedJob
from farmd.control.operations.progress import Polls, Progress, Steps, is_unreached, retry
from farmd.model.migrations import MigrationWay, Rehearsal, RehearsalOrder
from farmd.model.rolling import ReleaseOrder
from farmd.modules.apps.database_variables import variable_names
from farmd.modules.databases.job import MigrationAction

_SHOWN_BY_THE_SWITCH = ("changes", "left-out", "received", "rewinding", "migrated", "skipped")
_MOST_CHANGES = 30
_MOST_BUILDS = 5
_CLONE_S = 4 * 3600.0
_ANSWER_S = 20.0
_POLL_S = 0.2


@dataclass(frozen=True, slots=True)
class Outlook:
    """A release's builds, and which way its migration must take. Found before the live release is touched."""

    builds: Mapping[str, str] = field(default_factory=dict)
    """The folder of its build, by node."""
    needs_maintenance: bool = False
    is_migration_empty: bool = False
    seconds: float = 0.0
    """How long the clone and the rehearsal have taken."""


def build_release(cluster: Clients, release: ReleaseOrder) -> Steps[dict[str, str]]:
    """Have all nodes build `release`, and return the folders by node; none if it is the live one. Raises FarmError.

    Another change, such as a new application or member, may restart the sync agents. The build then begins again.
    """
    wanted: dict[str, Any] = {name: getattr(release, name) for name in ("source", "owner", "version", "accept")}
    wanted |= {"only_builds": True, "is_exact": release.is_unpacked}
    for repeats_left in reversed(range(_MOST_BUILDS)):
        job = FollowedJob(cluster, release.action, release.paths or (), **wanted)
        try:
            yield from (progress for progress in job.follow() if progress.step not in _SHOWN_BY_THE_SWITCH)
            break
        except FarmError as error:
            # A job without steps has reached no agent, and has tried that for long enough.
            is_cut_off = NO_SUCH_SYNC_JOB.matches(error) or (SYNC_UNREACHABLE.matches(error) and job.steps)
            if not (is_cut_off and repeats_left):
                raise
        yield Progress("build-again", "a sync agent has restarted, so the build begins again", kind="remark")
    return next((step["values"]["folders"] for step in job.steps if step["step"] == "built"), {})


def runs_data_of(app: AppConfig | AppNeeds) -> bool:
    """Return whether the cluster runs a database of `app` that has a schema."""
    return bool(app.data) or any(database.names for database in app.databases)


def examine(cluster: Clients, app: AppConfig, release: ReleaseOrder, modules: Mapping[str, str]) -> Steps[Outlook]:
    """Build the new `release` of `app`, and decide how its migration reaches the nodes. Raises FarmError.

    `modules` has the cluster's module.toml files.
    """
    if not (app.prepare or app.migrate):
        return Outlook()
    outlook = Outlook((yield from build_release(cluster, release)))
    if not (app.migrate and outlook.builds):
        return outlook
    if not runs_data_of(app):
        return replace(outlook, needs_maintenance=app.migration is MigrationWay.MAINTENANCE)
    began_s, stores = clock.now_s(), stores_of(app.name, modules)
    if len(stores) != 1:
        rehearsal = Rehearsal(doubt="its data are on two mirrors")
    elif (yield from _is_empty(cluster, app, stores[0], outlook.builds)):
        yield Progress("rehearsed", "the release has nothing to migrate", values={"changes": []})
        return replace(outlook, is_migration_empty=True)
    else:
        order = RehearsalOrder(app.name, "", math.ceil(migrate_timeout_s(modules[app.name])), secrets.token_hex(8))
        rehearsal = yield from _rehearse(cluster, stores[0], order, outlook.builds)
    if rehearsal.failure and not rehearsal.doubt:
        raise REHEARSAL_FAILED.error(application=app.name, cause=rehearsal.failure)
    needs_maintenance = is_for_maintenance(app, rehearsal)
    yield _verdict(app, rehearsal, needs_maintenance=needs_maintenance)
    is_empty = not (rehearsal.doubt or rehearsal.changes)
    return Outlook(outlook.builds, needs_maintenance, is_empty, clock.now_s() - began_s)


def is_for_maintenance(app: AppConfig, rehearsal: Rehearsal) -> bool:
    """Return whether the migration of `app` needs a maintenance. What a `rehearsal` could not show counts as harmful.

    An application with `data` has no other node that could serve meanwhile.
    """
    if app.migration is not MigrationWay.AUTO:
        return app.migration is MigrationWay.MAINTENANCE
    return bool(rehearsal.doubt) or any(app.data or not change.is_harmless for change in rehearsal.changes)


def _is_empty(cluster: Clients, app: AppConfig, store: DataStore, builds: Mapping[str, str]) -> Steps[bool]:
    """Return whether `migrate` succeeds on the live data without the right to write. False if that cannot be asked."""
    job = replace(store.job, action=MigrationAction.PROBE)
    with suppress(FarmError):
        if job.database:
            values = logins.secrets_of(cluster, app.name)
            own = {name for name in variable_names(app) if name in {*values, *app.environment} and "REDIS" not in name}
            if own or any(database.is_adopted for database in app.databases):
                return False  # It may have a login of its own, with which it would migrate the live data.
            job = replace(job, login=logins.login_in(values, job.database))
        if (job.login or not job.database) and (node := (yield from store.await_primary(cluster))) in builds:
            yield Progress("probe", f"{node}: asks whether the release has anything to migrate", node)
            result = yield from run_job(cluster, node, replace(job, build=builds[node]), "look for migrations")
            return bool(result["is_empty"])
    return False


def _rehearse(cluster: Clients, store: DataStore, order: RehearsalOrder, builds: Mapping[str, str]) -> Steps[Rehearsal]:
    """Have the standby of `store` carry out `order` with its build. Whatever keeps it from that is a doubt."""
    try:
        primary = yield from store.await_primary(cluster)
        standby = next((node for node in cluster.client().status().data["pairs"][store.module] if node != primary), "")
        if standby not in builds:
            return Rehearsal(doubt=f"{standby}, the standby of {store.module}, is away or lacks the release")
        yield Progress("rehearse", f"{standby}: rehearses the migration on a clone of the data", standby)
        client, body = cluster.on(standby).client(), to_json(replace(order, build=builds[standby]))
        for poll in Polls(_CLONE_S + order.within_s, _POLL_S):
            answer = retry(lambda: client.rehearse(store.module, body), _ANSWER_S, is_unreached, _POLL_S)
            if result := answer.data["result"]:
                yield from output_lines(standby, result.get("output", ()))
                return from_json(Rehearsal, result)
            yield from poll.remind(f"the rehearsal on {standby}")
    except FarmError as error:
        return Rehearsal(doubt=f"{error.subject}: {error.cause}")
    return Rehearsal(doubt="it has not ended")


def _verdict(app: AppConfig, rehearsal: Rehearsal, *, needs_maintenance: bool) -> Progress:
    """Return the step that tells what `rehearsal` has shown, and which way the deployment takes."""
    way = "in maintenance, with a copy of the data" if needs_maintenance else "node by node, beside the old release"
    because = "" if app.migration is MigrationWay.AUTO else f', as migration = "{app.migration}" says'
    values = {**to_json(rehearsal), "needs_maintenance": needs_maintenance}
    if rehearsal.doubt:
        text = f"the migration could not be rehearsed: {rehearsal.doubt}. It runs {way}{because}"
        return Progress("rehearsed", text, values=values, kind="warning")
    changes = rehearsal.changes
    lines = [f"the migration took {rehearsal.seconds:.1f} s on the clone, and made {counted(len(changes), 'change')}"]
    for change in changes[:_MOST_CHANGES]:
        lines.append(f"  {printable(change.text)}" + ("" if change.is_harmless else "  (old code may fail)"))
    lines += [f"  and {len(changes) - _MOST_CHANGES:,} more"] * (len(changes) > _MOST_CHANGES)
    lines.append(f"it runs {way}{because}")
    lines += ["visitors wait for the copy, the migration, and two starts of the web process"] * needs_maintenance
    return Progress("rehearsed", "\n".join(lines), values=values, kind="result")
