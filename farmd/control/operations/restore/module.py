# SPDX-License-Identifier: Apache-2.0
"""The operation that restores a mirror module from a backup.

The backup is fetched while the application serves. Only then is the application *held*: both nodes get the mark that a
restore is under way, which outlasts a reboot, so that it starts on neither with half of the files. The files are
exchanged through the mirror, so the standby gets them like any other write.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, field
from enum import StrEnum
from functools import partial
from pathlib import Path

from farmd.base.envelope import envelope
from farmd.base.errors import FarmError
from farmd.base.findings.catalogue import restoring
from farmd.base.findings.catalogue.module_commands import NO_SUCH_MODULE
from farmd.base.findings.finding import reworded
from farmd.base.phrases import duration, in_bytes
from farmd.base.places import DEFAULT_CONFIG
from farmd.config.farm import reader
from farmd.config.module.cluster_backup import has_built_in_backup
from farmd.config.module.values import ModuleConfig
from farmd.control.operations.backup import history
from farmd.control.operations.backup.tasks import find_backup
from farmd.control.operations.clients import Clients
from farmd.control.operations.databases.logins import admit_applications
from farmd.control.operations.module_changes.module_condition import condition, start_failure
from farmd.control.operations.planning import is_busy, member_status
from farmd.control.operations.progress import Progress, Steps, wait
from farmd.control.operations.progress import run as run_steps
from farmd.control.operations.recover.commands import has_ended
from farmd.control.operations.restore.pair import (
    PairNodeState,
    allow_backups,
    despite_restarts,
    pair_states,
    wait_for_standby,
)
from farmd.control.operations.restore.tasks import ANSWER_S, NodeRestore, clean_up, job_of, run_task, set_aside_text
from farmd.control.operations.runner import OperationKind, Run
from farmd.model.plans import ChangePlan, PlanStep, Risk
from farmd.model.restore import RestoreTask

_PRIMARY_S = 120.0
_STOP_S = 300.0
_START_S = 1800.0
"""A database recovers from a backup as from a power cut, which may take long."""
_FAILED_STARTS = 3
_POLL_S = 0.5


@dataclass(frozen=True, slots=True)
class RestoreOrder:
    """The request to restore `module` from `backup`, or from the newest. `farm_toml` is the leading node's file."""

    module: str
    farm_toml: Path = DEFAULT_CONFIG
    backup: str = ""


class RestorePhase(StrEnum):
    """How far a restore has come."""

    FETCHING = "fetching"
    EXCHANGING = "exchanging"
    STARTING = "starting"
    UNDOING = "undoing"
    FINISHING = "finishing"
    """The application has served with the restored data. Clients may have written, so there is no way back."""


@dataclass(slots=True)
class RestoreState:
    """The saved progress of a restore."""

    restore: NodeRestore | None = None
    phase: RestorePhase = RestorePhase.FETCHING
    standby: str = ""
    """The other node, if it has answered when the application was held."""
    starts_standby: bool = False
    """False if a person had stopped the module there."""
    was_held: bool = False
    """The application was held before this restore, so the earlier data are not known to be whole."""
    set_aside_in: str = ""
    nodes: list[str] = field(default_factory=list)


RestoreRun = Run[RestoreOrder, RestoreState]


def module_named(farm_toml: Path, name: str) -> ModuleConfig:
    """Return the module `name` of the cluster in `farm_toml`. Raises FarmError if there is none."""
    modules = {module.name: module for module in reader.load(farm_toml).modules}
    if name not in modules:
        raise NO_SUCH_MODULE.error(module=name, known=", ".join(modules) or "none")
    return modules[name]


def _restorable_module(order: RestoreOrder) -> tuple[ModuleConfig, list[str]]:
    """Return the module of `order` and its two nodes. Raises FarmError if it does not say how to restore."""
    module = module_named(order.farm_toml, order.module)
    job_of(module, order.backup)
    assert module.pair is not None
    return module, list(module.pair.nodes)


def _primary_in(states: dict[str, PairNodeState], module: str) -> str:
    for node, node_state in states.items():
        if node_state.is_primary:
            return node
    raise restoring.RESTORE_NEEDS_PRIMARY.error(module=module)


def _plan(cluster: Clients, order: RestoreOrder) -> ChangePlan:
    name, (module, nodes) = order.module, _restorable_module(order)
    if not is_busy(member_status(cluster)):
        _primary_in(pair_states(cluster, name, nodes), name)
    chosen = describe_backup(cluster, module, order.backup)
    backup = chosen.name
    steps = (
        PlanStep("fetch", f"The primary fetches {backup}, while {name} serves"),
        *(PlanStep("hold", f"{name} stops on {node}", node) for node in sorted(nodes)),
        PlanStep("exchange", "The primary sets the present data aside, and puts the backup in their place"),
        PlanStep("start", f"{name} starts. If it does not, the present data come back"),
    )
    sentences = (
        f"{name} stops for a while, and goes back to {chosen.dated}",
        chosen.releases,
        "Its present data are set aside",
    )
    risk = Risk("restored", ". ".join(filter(None, sentences)))
    return ChangePlan(f"Restore {name} from {backup}", steps, (risk,), chosen.listing, chosen.ident)


@dataclass(frozen=True, slots=True)
class BackupInWords:
    """What a plan can say of a backup. Of one by a module's own command, farmd knows at most the age."""

    name: str
    dated: str
    releases: str = ""
    listing: str = ""
    ident: str = ""


def describe_backup(cluster: Clients, module: ModuleConfig, backup: str, application: str = "") -> BackupInWords:
    """Describe the `backup` of `module`, or its newest, with the release of `application` or of all."""
    assert module.pair is not None
    states = pair_states(cluster, module.name, module.pair.nodes)
    name = f"the backup {backup}" if backup else "the newest backup"
    if not has_built_in_backup(module):
        return BackupInWords(name, name if backup else name + _recorded_age(states))
    node = max(states or module.pair.nodes, key=lambda node: node in states and states[node].is_primary)
    found = run_steps(find_backup(cluster, node, module.name, backup))
    releases, listing = history.releases_text(found.snapshot, application), history.listing(found.snapshots)
    return BackupInWords(name, history.age_text(found.snapshot), releases, listing, found.snapshot.ident)


def _recorded_age(states: dict[str, PairNodeState]) -> str:
    """Return a clause on the last good backup that the module's nodes know of; "" if they know of none."""
    for node_state in states.values():
        if (backup := node_state.module.get("backup")) and backup["at"]:
            return f", which as far as farmd knows is {duration(max(1, backup['age_seconds']))} old"
    return ""


def restore_module(run: RestoreRun) -> Steps[None]:
    """Restore the ordered module, or go on with that. A failure brings the earlier data back, and raises FarmError."""
    state = run.state
    if state.phase is RestorePhase.UNDOING:
        yield from undo_restore(run)
        raise restoring.RESTORE_TASK_FAILED.error(cause="it has failed, and the earlier data are in place again")
    try:
        if state.phase is RestorePhase.FETCHING:
            yield from _fetch(run)
        if state.phase is RestorePhase.EXCHANGING:
            yield from _exchange(run)
        if state.phase is RestorePhase.STARTING:
            yield from _start(run)
    except (FarmError, KeyboardInterrupt) as error:
        has_changed = state.phase is not RestorePhase.FETCHING
        yield from undo_restore(run)
        if isinstance(error, FarmError):
            data = "The earlier data are in place again" if has_changed else "Nothing has changed"
            raise reworded(error, next_step=f"{error.next_step.rstrip('.')}. {data}") from None
        raise
    yield from _finish(run)


def _fetch(run: RestoreRun) -> Steps[None]:
    """Have the primary fetch and check the backup, and record what the two nodes do before they are held."""
    order, state = run.order, run.state
    module, nodes = _restorable_module(order)
    if state.restore is not None:  # After a reboot, the mirror needs a moment.
        yield from _wait_for_primary(run.cluster, module.name, nodes)
    states = pair_states(run.cluster, module.name, nodes)
    primary = _primary_in(states, module.name)
    job = job_of(module, order.backup, _real_paths(module, states, primary))
    if state.restore is not None and state.restore.node != primary:
        yield from clean_up(run.cluster, state.restore)
        state.restore = None
    state.restore = state.restore or NodeRestore(module.name, primary, job.timeout_s)
    state.nodes = nodes
    run.save()
    text = f"{primary} fetches {f'the backup {order.backup}' if order.backup else 'the newest backup'} of {module.name}"
    yield Progress("fetch", text, primary, within_s=state.restore.task_s)
    fetched = yield from run_task(run.cluster, state.restore, RestoreTask.FETCH, job)
    yield Progress("fetched", f"{primary} has fetched {in_bytes(fetched.size_bytes)}", primary)

    states = pair_states(run.cluster, module.name, nodes)
    if primary not in states or not states[primary].is_primary:
        raise restoring.RESTORE_TASK_FAILED.error(cause=f"{primary} is no longer the primary of {module.name}")
    state.was_held = bool(states.pop(primary).mirror.get("restoring"))
    for node, standby in states.items():
        state.standby, state.starts_standby = node, bool(standby.module["wanted"] or standby.module["trouble"])
    state.phase = RestorePhase.EXCHANGING
    run.save()


def _real_paths(module: ModuleConfig, states: dict[str, PairNodeState], primary: str) -> dict[str, str]:
    """Return the real path of each of the module's directories on the node beside `primary`; {} if that is unknown."""
    assert module.pair is not None
    for node, node_state in states.items():
        paths = [directory["path"] for directory in node_state.mirror.get("directories", ())]
        if node != primary and len(paths) == len(module.pair.directories):
            return dict(zip(module.pair.directories, paths, strict=True))
    return {}


def _wait_for_primary(cluster: Clients, module: str, nodes: list[str]) -> Steps[bool]:

    def has_primary() -> bool:
        return any(state.is_primary for state in pair_states(cluster, module, nodes).values())

    return (yield from wait(has_primary, _PRIMARY_S, what=f"the primary of {module}", every_s=_POLL_S))


def _exchange(run: RestoreRun) -> Steps[None]:
    """Hold the application, set its data aside, and put the fetched data in their place."""
    state, restore = run.state, run.state.restore
    assert restore is not None
    yield from _hold(run)
    text = f"{restore.node} sets the present data aside, and puts the backup in their place"
    yield Progress("exchange", text, restore.node, within_s=restore.task_s)
    exchanged = yield from run_task(run.cluster, restore, RestoreTask.REPLACE, in_mirror=True)
    state.set_aside_in = exchanged.set_aside_in
    state.phase = RestorePhase.STARTING
    run.save()


def _hold(run: RestoreRun) -> Steps[None]:
    """Keep the application from running on both nodes, and wait until it has ended on the restore's node.

    The standby's module is stopped, too: else it would take the mirror over, away from the fetched data.
    """
    state, restore = run.state, run.state.restore
    assert restore is not None
    name = restore.module
    yield Progress("hold", f"{name} stops", restore.node, within_s=_PRIMARY_S + _STOP_S)
    if state.standby:
        standby = run.cluster.patient(ANSWER_S).on(state.standby).client()
        with suppress(FarmError):  # If it has gone since, its replica is out of date, and takes nothing over.
            standby.order_mirror(name, "begin-restore", {})
            standby.order_module(name, "stop")
    if not (yield from _wait_for_primary(run.cluster, name, [restore.node])):
        raise restoring.RESTORE_TASK_FAILED.error(cause=f"{restore.node} is no longer the primary of {name}")
    client = run.cluster.patient(ANSWER_S).on(restore.node).client()
    despite_restarts(partial(client.order_mirror, name, "begin-restore", {}))
    idle_polls = 0

    def is_stopped() -> bool:
        """Return whether the application has ended. Once is not enough: it may pause between two failed starts."""
        nonlocal idle_polls
        idle_polls = idle_polls + 1 if has_ended(client.module(name).data) else 0
        return idle_polls > 1

    if not (yield from wait(is_stopped, _STOP_S, what=f"{name} to stop", every_s=_POLL_S)):
        raise restoring.RESTORE_TASK_FAILED.error(cause=f"{name} has not stopped within {duration(_STOP_S)}")


def _start(run: RestoreRun) -> Steps[None]:
    """Start the application with the restored data. Raises FarmError if it does not serve."""
    restore = run.state.restore
    assert restore is not None
    yield Progress("start", f"{restore.module} starts with the backup's data", restore.node, within_s=_START_S)
    if cause := (yield from _release_primary(run.cluster, restore)):
        raise restoring.RESTORED_DATA_DO_NOT_START.error(module=restore.module, cause=cause)
    run.state.phase = RestorePhase.FINISHING
    run.save()


def _release_primary(cluster: Clients, restore: NodeRestore) -> Steps[str]:
    """Let the application start on the restore's node, and wait for it. Return why it does not serve, or ""."""
    name, client = restore.module, cluster.patient(ANSWER_S).on(restore.node).client()
    despite_restarts(partial(client.order_module, name, "start"))  # This forgets its failures with the other data.
    despite_restarts(partial(client.order_mirror, name, "end-restore", {}))
    cause = f"{restore.node} does not answer"

    def is_decided() -> bool:
        """Fetch the module's state, and return whether it serves or has failed several times."""
        nonlocal cause
        module = client.module(name).data
        cause = "" if module["serving"] else start_failure(module) or condition(module)
        has_failed = module["trouble"] or (start_failure(module) and module["restarts"] >= _FAILED_STARTS)
        return module["serving"] or bool(has_failed)

    yield from wait(is_decided, _START_S, what=f"{name} to serve", why=lambda: f": {cause}", every_s=_POLL_S)
    return cause


def _release_standby(run: RestoreRun, *, unmarks: bool = True) -> Steps[None]:
    """Start the module on the standby again and, if `unmarks`, end its hold there. A failure is a warning."""
    state, name = run.state, run.order.module
    assert state.restore is not None
    for node in (node for node in state.nodes if node != state.restore.node):
        client = run.cluster.patient(ANSWER_S).on(node).client()
        try:
            if unmarks:
                despite_restarts(partial(client.order_mirror, name, "end-restore", {}))
            if state.starts_standby:
                despite_restarts(partial(client.order_module, name, "start"))
        except FarmError:
            text = f"{node} does not answer. When it is back, `farmctl status` says what {name} needs there"
            yield Progress("standby", text, node, kind="warning")


def _finish(run: RestoreRun) -> Steps[None]:
    """Bring the standby back, let backups go on, and say where the earlier data are."""
    state, restore = run.state, run.state.restore
    assert restore is not None
    name = restore.module
    yield from _release_standby(run)
    allow_backups(run.cluster, name, restore.node)
    if any(db.module == name for module in reader.load(run.order.farm_toml).modules for db in module.databases):
        yield from admit_applications(run.cluster, name)
    yield from clean_up(run.cluster, restore)
    if state.starts_standby:
        yield from wait_for_standby(run.cluster, name, state.standby)
    text = f"{name} is restored, and serves on {restore.node}. {set_aside_text(restore.node, state.set_aside_in)}"
    data = {"module": name, "primary": restore.node, "set_aside_in": state.set_aside_in, "text": text}
    answer = envelope("Restore", data, node=restore.node)
    yield Progress("done", text, restore.node, data, outcome="done", kind="result", answer=answer)


def undo_restore(run: RestoreRun) -> Steps[None]:
    """Bring back the data and the state from before the restore, unless the restored data have served.

    Raises FarmError if that fails. The application then stays held.
    """
    state, restore = run.state, run.state.restore
    if restore is not None and state.phase is RestorePhase.FINISHING:
        yield from _finish(run)
    elif restore is not None:
        if state.phase is not RestorePhase.FETCHING:
            state.phase = RestorePhase.UNDOING
            run.save()
            yield from _bring_back(run, restore)
        yield from clean_up(run.cluster, restore)
    run.state = RestoreState()
    run.save()


def _bring_back(run: RestoreRun, restore: NodeRestore) -> Steps[None]:
    """Put the data that were set aside in place again, and let the application run as it did before `restore`."""
    name = restore.module
    try:
        yield from _hold(run)
        yield Progress("undo", f"{restore.node} brings the earlier data back", restore.node, within_s=restore.task_s)
        yield from run_task(run.cluster, restore, RestoreTask.UNDO, in_mirror=True)
    except FarmError as error:
        folder = run.state.set_aside_in or f"the folder {restore.name}/before"
        raise restoring.RESTORE_NOT_UNDONE.error(
            module=name, primary=restore.node, cause=error.cause, folder=folder
        ) from error
    if not run.state.was_held and (cause := (yield from _release_primary(run.cluster, restore))):
        yield Progress("undo", f"{name} does not serve with its earlier data: {cause}", restore.node, kind="warning")
    yield from _release_standby(run, unmarks=not run.state.was_held)


KIND = OperationKind(
    order=RestoreOrder,
    state=RestoreState,
    steps=restore_module,
    what=lambda order: f"restore of {order.module}",
    command="module restore",
    plan=_plan,
    undo=undo_restore,
    goes_on=True,
)
