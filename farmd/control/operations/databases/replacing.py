# SPDX-License-Identifier: Apache-2.0
"""The operations that replace one application's SQL databases: by a dump, or by those in a backup of their server.

The new data are loaded beside the present ones while the application serves, so a bad dump changes nothing. Then the
application is suspended, the databases change names, and it migrates and starts.
If it does not, the names change back.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass, field, replace
from enum import StrEnum
from functools import partial
from pathlib import Path

from farmd.base.clock import utc_text
from farmd.base.errors import FarmError
from farmd.base.findings.catalogue import provisions as findings
from farmd.base.findings.finding import reworded
from farmd.base.phrases import listed
from farmd.base.places import DEFAULT_CONFIG
from farmd.config.app.reader import parse_app
from farmd.control.operations.apps import maintenance, stores
from farmd.control.operations.apps.plan import module_texts, release_file
from farmd.control.operations.clients import Clients
from farmd.control.operations.databases import logins
from farmd.control.operations.databases.servers import DatabaseServer, await_primary, on_primary, run_job, server_of
from farmd.control.operations.module_changes.module_change import nodes_of
from farmd.control.operations.module_changes.module_condition import condition
from farmd.control.operations.progress import Progress, Steps, done, uninterrupted, wait
from farmd.control.operations.restore.module import BackupInWords, describe_backup, module_named
from farmd.control.operations.restore.tasks import NodeRestore, clean_up, job_of, run_task
from farmd.control.operations.runner import OperationKind, Run
from farmd.model.answers import ModuleData
from farmd.model.cluster.nodes import SILENT
from farmd.model.databases import incoming_name
from farmd.model.plans import ChangePlan, Needs, PlanStep, Risk
from farmd.model.restore import RestoreTask
from farmd.model.rolling import START_S
from farmd.modules.apps.translation import application_of, provided_databases
from farmd.modules.databases.job import DatabaseAction, DatabaseJob, MigrationAction, MigrationJob


@dataclass(frozen=True, slots=True)
class ReplacingOrder:
    """New data for `application`: the file `dump` of the leading node, or else a backup."""

    application: str
    dump: str = ""
    database: str = ""
    """An entry of `more`. Otherwise a dump is for the main database, and a backup for all."""
    backup: str = ""
    """Its name in the repository; "" for the newest."""
    farm_toml: Path = DEFAULT_CONFIG


class ReplacingPhase(StrEnum):
    """How far the data are replaced."""

    LOADING = "loading"
    EXCHANGING = "exchanging"
    STARTING = "starting"
    UNDOING = "undoing"
    FINISHING = "finishing"
    """The application has served with the new data, so there is no way back."""


@dataclass(slots=True)
class ReplacingState:
    """The saved progress."""

    phase: ReplacingPhase = ReplacingPhase.LOADING
    stamp: str = ""
    """The time in the names of the databases that are set aside."""
    fetch: NodeRestore | None = None
    served_on: list[str] = field(default_factory=list)
    maintenance: bool = False
    """The application may be suspended. Another node then takes over from a leader that is lost."""
    begun: list[str] = field(default_factory=list)
    """The databases that may have been set aside."""
    set_aside: list[str] = field(default_factory=list)
    """Their names, once they are complete."""
    has_started: bool = False
    """The application may have written to the new data."""

    def aside(self, name: str, word: str = "before") -> str:
        """Return the name under which the database `name` is set aside."""
        return f"{name}_{word}_{self.stamp}"


ReplacingRun = Run[ReplacingOrder, ReplacingState]


@dataclass(frozen=True, slots=True)
class _Databases:
    """The databases that an order replaces."""

    server: DatabaseServer
    job: DatabaseJob
    names: tuple[str, ...]
    migrates: bool
    start_s: float

    @classmethod
    def of(cls, cluster: Clients, order: ReplacingOrder) -> _Databases:
        name, modules = order.application, module_texts(cluster)
        provided = provided_databases(modules.get(name, ""))
        if application_of(modules.get(name, "")) != name or not provided or not (text := release_file(cluster, name)):
            raise findings.NO_SUCH_DATABASE.error(application=name, what="database")
        wanted, chosen = (app := parse_app(text)).database_named(order.database)
        if not chosen or wanted.product not in provided:
            raise findings.NO_SQL_DATABASE.error(application=name)
        database = provided[wanted.product]
        server = server_of(name, database, modules)
        job = DatabaseJob(DatabaseAction.CHECK, name, database, server.unit)
        is_whole = not order.dump and order.database in ("", wanted.product)
        return cls(server, job, wanted.names if is_whole else (chosen,), bool(app.migrate), app.start_timeout_s)

    def on_primary(self, cluster: Clients, action: DatabaseAction, what: str, source: str, target: str) -> Steps[None]:
        yield from on_primary(
            cluster, self.server, replace(self.job, action=action, source=source, target=target), what
        )

    def move(self, cluster: Clients, source: str, target: str) -> Steps[None]:
        yield from self.on_primary(cluster, DatabaseAction.MOVE, f"move {source} to {target}", source, target)

    def drop(self, cluster: Clients, name: str) -> Steps[None]:
        yield from self.on_primary(cluster, DatabaseAction.DROP, f"delete {name}", "", name)


def _plan(cluster: Clients, order: ReplacingOrder) -> ChangePlan:
    name, target = order.application, _Databases.of(cluster, order)
    names, module = listed(target.names), target.server.module
    source = BackupInWords(f"the dump {order.dump}", f"the dump {order.dump}")
    if not order.dump:
        job_of(config := module_named(order.farm_toml, module), order.backup)
        source = describe_backup(cluster, config, order.backup, name)
    elif not any(member["self"] for member in nodes_of(cluster)):
        raise findings.DUMP_NEEDS_NODE.error(me=cluster.client().status().node)
    steps = [
        PlanStep("load", f"Load {source.name} into {module}, beside {names}. {name} serves meanwhile"),
        PlanStep("stop", f"The proxies hold the requests, and {name} stops on all nodes"),
        PlanStep("exchange", f"Set {names} aside, and put the new data in its place. No other database changes"),
        *[PlanStep("migrate", "Run the live release's `migrate`")] * target.migrates,
        PlanStep("start", f"{name} starts. If it does not, the present data come back"),
    ]
    sentences = (
        f"{name} stops for a moment, and gets {source.dated}",
        source.releases,
        "Its present data are set aside",
    )
    risks = [Risk("data-replaced", ". ".join(filter(None, sentences)))]
    if away := [member["name"] for member in nodes_of(cluster) if member["state"] in SILENT]:
        risks.append(Risk("node-away", f"The cluster cannot reach {listed(away)}", Needs.NOTHING))
    return ChangePlan(f"Replace the database of {name}", tuple(steps), tuple(risks), source.listing, source.ident)


def _replace_data(run: ReplacingRun) -> Steps[None]:
    state, target = run.state, _Databases.of(run.cluster, run.order)
    if state.phase is ReplacingPhase.UNDOING:
        yield from _undo(run)
        raise findings.TASK_FAILED.error(cause="it has failed, and the earlier data are in place again")
    try:
        if state.phase is ReplacingPhase.LOADING:
            yield from _load(run, target)
        if state.phase is ReplacingPhase.EXCHANGING:
            yield from _exchange(run, target)
        if state.phase is ReplacingPhase.STARTING:
            yield from _start(run, target)
    except (FarmError, KeyboardInterrupt) as error:
        data = "Nothing has changed" if state.phase is ReplacingPhase.LOADING else "The earlier data are in place again"
        with uninterrupted():
            yield from _undo(run)
        if isinstance(error, FarmError):
            raise reworded(error, next_step=f"{error.next_step.rstrip('.')}. {data}") from None
        raise
    kept = listed([state.aside(name) for name in target.names])
    yield from _clean_up(run, target)
    yield done(
        f"{run.order.application} has the new data. Its earlier ones are the database {kept} in "
        f"{target.server.module}. `farmctl help application-database` says how to read or drop that"
    )


def _load(run: ReplacingRun, target: _Databases) -> Steps[None]:
    cluster, order, state = run.cluster, run.order, run.state
    state.stamp = "".join(filter(str.isdigit, utc_text(timespec="seconds")))[2:]
    run.save()
    login = logins.login_in(logins.secrets_of(cluster, order.application), target.job.database)
    if login is None:
        raise findings.NO_SUCH_DATABASE.error(application=order.application, what="login until its next deployment")
    job = replace(target.job, login=login, action=DatabaseAction.LOAD, path=order.dump)
    node = run.record.leader
    if not order.dump:
        node = yield from await_primary(cluster, target.server)
        job = yield from _fetch_backup(run, node, replace(job, action=DatabaseAction.LOAD_BACKUP), target.server.module)
    elif not Path(order.dump).is_file():
        raise findings.DUMP_IS_NO_FILE.error(path=order.dump)
    for name in target.names:
        yield Progress("load", f"loading the new data of {name}", node)
        yield from target.on_primary(cluster, DatabaseAction.MAKE_INCOMING, "make an empty database", name, "")
        yield from run_job(cluster, node, replace(job, source=name, target=incoming_name(name)), f"load {name}")
    states = _states(cluster, order.application)
    state.served_on = [node for node, data in states.items() if data["serving"]]
    state.phase, state.maintenance = ReplacingPhase.EXCHANGING, True
    run.save()


def _fetch_backup(run: ReplacingRun, node: str, job: DatabaseJob, module: str) -> Steps[DatabaseJob]:
    """Have `node` fetch the ordered backup of `module`, and return `job` with the place of its files."""
    restore_job, state = job_of(module_named(run.order.farm_toml, module), run.order.backup), run.state
    if state.fetch is not None:  # A server has run on that copy.
        yield from clean_up(run.cluster, state.fetch)
    state.fetch = fetch = NodeRestore(module, node, restore_job.timeout_s)
    run.save()
    yield Progress("fetch", f"{node} fetches the backup of {module}", node, within_s=fetch.task_s)
    fetched = yield from run_task(run.cluster, fetch, RestoreTask.FETCH, restore_job)
    return replace(job, path=fetched.fetched_in, directories=restore_job.directories)


def _exchange(run: ReplacingRun, target: _Databases) -> Steps[None]:
    cluster, state = run.cluster, run.state
    yield from _suspend(run)
    for name in target.names:
        yield Progress("exchange", f"setting {name} aside, and putting the new data in its place")
        state.begun = list(dict.fromkeys((*state.begun, name)))
        run.save()
        yield from _set_aside(run, target, name, state.aside(name))
        yield from target.move(cluster, incoming_name(name), name)
    if target.migrates and (nodes := _states(cluster, run.order.application)):
        node = max(nodes, key=state.served_on.__contains__)
        yield Progress("migrate", f"{node}: running migrate", node)
        within_s = stores.migrate_timeout_s(module_texts(cluster)[application := run.order.application])
        job = MigrationJob(MigrationAction.MIGRATE, application, within_s=within_s)
        yield from stores.run_job(cluster, node, job, "run migrate")
    state.phase, state.has_started = ReplacingPhase.STARTING, True
    run.save()


def _suspend(run: ReplacingRun) -> Steps[None]:
    name = run.order.application
    expected_s = maintenance.EXPECTED_S + stores.migrate_timeout_s(module_texts(run.cluster)[name])
    yield from maintenance.suspend(run.cluster, name, "import" if run.order.dump else "restore", expected_s)


def _resume(run: ReplacingRun, target: _Databases) -> Steps[bool]:
    """Nobody waits for an application that has not served before."""
    return maintenance.resume(run.cluster, run.order.application, target.start_s if run.state.served_on else 0)


def _set_aside(run: ReplacingRun, target: _Databases, name: str, aside: str) -> Steps[None]:
    if aside not in run.state.set_aside:
        yield from target.move(run.cluster, name, aside)
        run.state.set_aside.append(aside)
        run.save()


def _start(run: ReplacingRun, target: _Databases) -> Steps[None]:
    """Start the application where it ran. Raises FarmError if it has served before, and now does nowhere."""
    name, state = run.order.application, run.state
    checks_s = START_S if (yield from _resume(run, target)) else 0
    if state.served_on and not (
        yield from wait(partial(_serves, run.cluster, name), checks_s, what=f"{name} to serve")
    ):
        cause = next(map(condition, _states(run.cluster, name, state.served_on).values()), "no node answers")
        raise findings.NEW_DATA_DO_NOT_WORK.error(application=name, cause=cause)
    state.phase = ReplacingPhase.FINISHING
    run.save()


def _undo(run: ReplacingRun) -> Steps[None]:
    """Bring the earlier data back, unless the new ones have served, and let the application run as it did."""
    state, target = run.state, _Databases.of(run.cluster, run.order)
    if state.phase not in (ReplacingPhase.LOADING, ReplacingPhase.FINISHING):
        state.phase = ReplacingPhase.UNDOING
        run.save()
        if state.begun:
            yield from _suspend(run)
        for name in list(state.begun):
            yield Progress("undo", f"bringing the earlier data of {name} back")
            yield from _set_aside(run, target, name, state.aside(name))
            if state.has_started:
                yield from _set_aside(run, target, name, failed := state.aside(name, "failed"))
                yield Progress("undo", f"the new data are kept as the database {failed}", kind="remark")
            yield from target.move(run.cluster, state.aside(name), name)
            state.begun.remove(name)
            run.save()
            yield from target.drop(run.cluster, state.aside(name))
        yield from _resume(run, target)
    yield from _clean_up(run, target)


def _clean_up(run: ReplacingRun, target: _Databases) -> Steps[None]:
    """Delete the fetched backup and the loaded copies. A failure only leaves them on the disk."""
    if run.state.fetch is not None:
        yield from clean_up(run.cluster, run.state.fetch)
    with suppress(FarmError):
        for name in target.names:
            yield from target.drop(run.cluster, incoming_name(name))
    run.state = ReplacingState()
    run.save()


def _states(cluster: Clients, module: str, only: Collection[str] = ()) -> dict[str, ModuleData]:
    states = {}
    for member in nodes_of(cluster):
        if member["state"] not in SILENT and (not only or member["name"] in only):
            with suppress(FarmError):
                states[member["name"]] = cluster.on(member["name"]).client().module(module).data
    return states


def _serves(cluster: Clients, module: str) -> bool:
    states = _states(cluster, module).values()
    return any(data["serving"] and all(check["state"] == "up" for check in data["checks"]) for data in states)


IMPORT = OperationKind(
    order=ReplacingOrder,
    state=ReplacingState,
    steps=_replace_data,
    what=lambda order: f"import into the database of {order.application}",
    command="module import",
    plan=_plan,
    undo=_undo,
    owns_modules=True,
)
RESTORE = replace(
    IMPORT, what=lambda order: f"restore of the database of {order.application}", command="module restore"
)
