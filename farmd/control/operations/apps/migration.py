# SPDX-License-Identifier: Apache-2.0
"""Takes an application's code and data to another release together, while none of its processes runs.

1. The release is staged. 2. The application is suspended, and the proxies hold its requests. 3. Its data are copied,
and then migrated, or replaced by an earlier copy. 4. The new web process must answer with them. 5. The release is
published. 6. The application resumes.

Until 5 no node has switched and no visitor has written, so the copy is the way back. After 5 there is only the way on.
`settle` takes either, from any node and after any interruption.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue import migrations as findings
from farmd.base.findings.catalogue.sync import SYNC_BUSY, SYNC_STALE
from farmd.base.net.codec import to_json
from farmd.base.phrases import counted, duration, listed
from farmd.base.terminal import printable
from farmd.config.app.values import AppConfig, Instances
from farmd.control.operations import clock
from farmd.control.operations.apps import maintenance
from farmd.control.operations.apps.modules import living_nodes
from farmd.control.operations.apps.plan import data_lineage, module_texts
from farmd.control.operations.apps.rehearsal import Outlook
from farmd.control.operations.apps.stores import DataStore, migrate_timeout_s, run_job, stores_of
from farmd.control.operations.clients import Clients
from farmd.control.operations.deploying.deploy import OnlyNode
from farmd.control.operations.deploying.release import StagedRelease
from farmd.control.operations.deploying.sync import sync
from farmd.control.operations.progress import Polls, Progress, Steps, is_unreached, retry, run, uninterrupted
from farmd.model.migrations import BEFORE, UNDONE
from farmd.model.plans import Needs, Risk
from farmd.model.rolling import ReleaseOrder
from farmd.model.tasks import MIGRATION_TASK
from farmd.modules.apps import layout
from farmd.modules.apps.translation import module_values
from farmd.modules.databases.job import MigrationAction, MigrationJob

_STAMP = "%y%m%d%H%M%S"
_CATCH_UP_S = 1800.0
_AGAIN_S = 0.5


@dataclass(slots=True)
class Migrating:
    """How far a deployment or rollback in maintenance is."""

    stamp: str
    start_s: float
    copy: str = ""
    """The name of the copy that has the data as they were. It is complete once they `may_differ`."""
    may_differ: bool = False
    may_be_published: bool = False


SaveProgress = Callable[[Migrating | None], None]
"""Stores it with the operation, on all nodes that answer."""


def dropped_writes(cluster: Clients, name: str, version: int) -> Risk | None:
    """Return what a rollback of the application `name` to `version` means for its data; None if they just stay."""
    present, goal = data_lineage(cluster, name), data_lineage(cluster, name, version)
    if goal.schema == present.schema:
        return None
    if not (copy := present.copies.get(goal.schema)):
        text = f"farmd has no copy of the data that version {version} had, so it meets a schema that it may not know"
        return Risk("schema-stays", text, Needs.CODE)
    made = datetime.strptime(copy.rpartition("_")[2], _STAMP).replace(tzinfo=UTC)
    minutes = max(1, math.ceil((clock.wall_s() - made.timestamp()) / 60))
    span = counted(minutes, "minute") + (f" ({duration(60 * minutes)})" if minutes > 120 else "")
    text = f"{name} gets its data of {made:%Y-%m-%d %H:%M} UTC back, and loses up to {span} of writes"
    return Risk("writes-dropped", f"{text}. The present data are kept aside", Needs.CODE)


def unstopped_workers(app: AppConfig, away: Sequence[str]) -> Risk | None:
    """Return the risk that workers of `app` go on during a maintenance, on the nodes that are `away`.

    Nothing else of it does any work there: no proxy sends them requests, and timers and single workers need a lease.
    So do all workers of an application with `data`.
    """
    workers = [worker.name for worker in app.workers if worker.instances is Instances.ALL]
    if app.data or not (workers and away):
        return None
    text = f"farmd cannot stop {listed(workers)} on {listed(away)}, so old code might write to the new schema"
    return Risk("workers-unreached", f"{text}. First bring each node back, or switch it off", Needs.CODE)


def switch_in_maintenance(
    cluster: Clients,
    app: AppConfig,
    release: ReleaseOrder,
    outlook: Outlook,
    save: SaveProgress,
    check_stopped: Callable[[set[str]], None],
) -> Steps[None]:
    """Deploy `release` of `app` with its migration, or roll back to it with its data. After an error, call `settle`.

    `check_stopped` gets the nodes that have confirmed the suspension, and raises if the data must stay untouched.
    """
    name, modules, is_rollback = app.name, module_texts(cluster), release.action == "rollback"
    stores, present = stores_of(name, modules), data_lineage(cluster, name)
    stamp = _new_stamp()
    schema = data_lineage(cluster, name, release.version).schema if is_rollback else stamp
    earlier_copy = present.copies.get(schema, "")
    state = Migrating(stamp, release.check_timeout_seconds)
    if stores and (earlier_copy or not is_rollback):
        state.copy = f"{UNDONE if is_rollback else BEFORE}_{stamp}"
    lineage = present.after(stamp, schema, state.copy)
    wanted = {key: getattr(release, key) for key in ("source", "owner", "version", "note", "accept")}
    wanted |= {"is_exact": release.is_unpacked, "data": to_json(lineage)}
    with StagedRelease(cluster, release.action, release.paths or (), **wanted) as staged:
        if not (yield from staged.prepare()):
            return
        yield from _choose_node(cluster, name, stores, outlook.builds)
        save(state)
        what, expected_s = _purpose(release), maintenance.EXPECTED_S + state.start_s + 3 * outlook.seconds
        check_stopped((yield from maintenance.suspend(cluster, name, what, expected_s)))
        for store in stores if state.copy else ():
            yield Progress("keep", f"keeping the data as {store.place_of(state.copy)}", values={"copy": state.copy})
            yield from store.on_primary(cluster, MigrationAction.KEEP, state.copy)
        node = yield from _choose_node(cluster, name, stores, outlook.builds)
        state.may_differ = bool(state.copy) or not is_rollback
        save(state)
        job = MigrationJob(MigrationAction.MIGRATE, name, outlook.builds[node])
        if is_rollback:
            yield from _restore(cluster, stores if earlier_copy else [], MigrationAction.RESTORE, earlier_copy)
        else:
            within_s = migrate_timeout_s(modules[name])
            yield Progress("migrate", f"{node}: runs migrate", node, within_s=within_s)
            yield from run_job(cluster, node, replace(job, within_s=within_s), f"migrate {name}")
        yield Progress("trial", f"{node}: tries the web process with these data", node, within_s=state.start_s + 60)
        job = replace(job, action=MigrationAction.START, host=app.hosts[0], page=app.health, within_s=state.start_s)
        yield from run_job(
            cluster,
            node,
            replace(job, port=module_values(modules[name])["site"]["port"]),
            f"start the web process of {name}",
        )
        state.may_be_published = True
        save(state)
        with uninterrupted():
            *steps, last = staged.commit()
    with uninterrupted():
        yield from (step for step in steps if step.step != "restarting")  # Nothing runs that could be restarted.
        yield from _resume(cluster, name, state, save)
    yield from _discard(cluster, stores, present.expired_by(lineage))
    for store in stores if is_rollback and state.copy else ():
        yield Progress("kept", f"the replaced data are {store.place_of(state.copy)}", kind="result")
    yield from _require_checks(cluster, name, state.start_s)
    yield last


def only_node(cluster: Clients, name: str, node: str, release: ReleaseOrder, save: SaveProgress) -> OnlyNode:
    """Return `node`, on which alone the application `name` runs, for a rollout. After an error, call `settle`."""
    state = Migrating(_new_stamp(), release.check_timeout_seconds)

    def hold() -> Steps[None]:
        save(state)
        yield from maintenance.hold(cluster, name, _purpose(release), maintenance.EXPECTED_S + state.start_s)

    return OnlyNode(node, hold, partial(_resume, cluster, name, state, save))


def settle(cluster: Clients, name: str, state: Migrating, save: SaveProgress, *, is_ordered: bool) -> Steps[None]:
    """End the maintenance `state` of the application `name`, with the data that fit its published release.

    If farmd has no copy of data that may have been migrated, the old release starts only when that `is_ordered`.
    Raises FarmError, and may then be repeated.
    """
    for node in living_nodes(cluster):
        with suppress(FarmError):
            cluster.on(node).client().end_task(MIGRATION_TASK)
    if state.may_be_published:
        yield Progress("ask", "asking the nodes whether the release is published", within_s=_CATCH_UP_S)
        if _is_published(cluster, name, state.stamp):
            yield Progress("published", f"{name} keeps the new release and its data", kind="remark")
            yield from _resume(cluster, name, state, save)
            return
        state.may_be_published = False
        save(state)
    if state.may_differ and not (state.copy or is_ordered):
        raise findings.MIGRATION_HAS_NO_COPY.error(application=name)
    stores = stores_of(name, module_texts(cluster)) if state.copy else []
    if state.may_differ:
        yield from _restore(cluster, stores, MigrationAction.PUT_BACK, state.copy)
        state.may_differ = False
        save(state)
    yield from _resume(cluster, name, state, save)
    yield from _discard(cluster, stores, [state.copy])
    if state.copy:
        yield Progress("undone", f"{name} has its old release and its data again. No write is lost", kind="remark")


def _new_stamp() -> str:
    return datetime.fromtimestamp(clock.wall_s(), UTC).strftime(_STAMP)


def _purpose(release: ReleaseOrder) -> str:
    return "rollback" if release.action == "rollback" else "deployment"


def _choose_node(cluster: Clients, name: str, stores: list[DataStore], builds: Mapping[str, str]) -> Steps[str]:
    """Return a living node that has the build and reaches the data, if possible without the network."""
    me = cluster.client().modules().node
    nodes = [node or me for node in living_nodes(cluster)]
    for store in stores:
        primary = yield from store.await_primary(cluster)
        nodes = [primary, *nodes] if store.server else [primary]
    if not (able := [node for node in nodes if node in builds]):
        raise findings.NO_NODE_HAS_BUILD.error(application=name)
    return able[0]


def _restore(cluster: Clients, stores: list[DataStore], action: MigrationAction, copy: str) -> Steps[None]:
    for store in stores:
        yield Progress("restore", f"bringing the data back from {store.place_of(copy)}", values={"copy": copy})
        yield from store.on_primary(cluster, action, copy)


def _discard(cluster: Clients, stores: list[DataStore], copies: list[str]) -> Steps[None]:
    for store in stores:
        for copy in copies:
            try:
                yield from store.on_primary(cluster, MigrationAction.DISCARD, copy)
            except FarmError as error:
                yield Progress("discard", f"{store.place_of(copy)} is not deleted: {error.cause}", kind="warning")


def _is_published(cluster: Clients, name: str, stamp: str) -> bool:
    """Return whether the release of the maintenance `stamp` is published. If not, it never will be."""

    def decide() -> bool:
        if data_lineage(cluster, name, asks_all=True).stamp != stamp:
            run(
                sync(cluster, "restate", [str(layout.folder(name))], note="the release stays after a cut-off migration")
            )
        return data_lineage(cluster, name).stamp == stamp

    def may_pass(error: FarmError) -> bool:
        return SYNC_STALE.matches(error) or SYNC_BUSY.matches(error) or is_unreached(error)

    return retry(decide, _CATCH_UP_S, may_pass, _AGAIN_S)


def _resume(cluster: Clients, name: str, state: Migrating, save: SaveProgress) -> Steps[None]:
    yield from maintenance.resume(cluster, name, state.start_s)
    save(None)


def _require_checks(cluster: Clients, name: str, within_s: float) -> Steps[None]:
    """Wait until all processes of the application `name` pass their checks. Raises FarmError after `within_s`."""
    modules = [name, layout.jobs_module(name)]
    for node in living_nodes(cluster):
        for poll in Polls(within_s, _AGAIN_S):
            failing = []
            with suppress(FarmError):  # A node that is lost says nothing against the release.
                answer = cluster.on(node).client().run_checks(modules=modules)
                failing = [check for check in answer.data["checks"] if not check["passes"]]
            if not failing:
                break
            yield from poll.remind(f"the checks on {answer.node}")
        for check in failing:
            values = {"node": answer.node, "check": check["check"], "said": printable(check["said"])}
            raise findings.RELEASE_FAILS_AFTER_MIGRATION.error(application=name, **values)
