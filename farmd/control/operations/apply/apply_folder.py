# SPDX-License-Identifier: Apache-2.0
"""Brings a cluster to a folder that `folder_review` has checked: first what it adds and changes, last what it removes.

Each part compares the order with the files in force, so an interrupted run is simply repeated.
"""

from __future__ import annotations

import json
import secrets
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

from farmd.base.errors import BadRequest, ConfigError, FarmError, Refused, writing
from farmd.base.files.durable import replace_file
from farmd.base.findings.catalogue.cluster_folder import FOLDER_IS_ELSEWHERE, FOLDER_SPLITS_APPLICATION
from farmd.base.findings.catalogue.operations import MODULE_DID_NOT_START
from farmd.base.findings.catalogue.proxy import PROXY_PORT_TAKEN, PROXY_TARGET_SILENT
from farmd.base.net.codec import from_json, to_json
from farmd.base.phrases import listed
from farmd.config.module.values import ModuleConfig
from farmd.control.operations import change
from farmd.control.operations.apply.cluster_folder import InForce
from farmd.control.operations.clients import Clients
from farmd.control.operations.deploying.sync import sync
from farmd.control.operations.module_changes.module_change import require_started, wait_for_module
from farmd.control.operations.module_changes.module_condition import condition, fault_of, has_started
from farmd.control.operations.module_changes.module_remove import StoppedModules, remove_modules, start_again
from farmd.control.operations.module_changes.removal_plan import PlannedRemoval, RemovalSurvey
from farmd.control.operations.progress import Polls, Progress, Steps, done, ignoring_errors, is_restarting, retry
from farmd.control.operations.restore import rebuild
from farmd.control.operations.runner import OperationKind, Run
from farmd.control.revisions import portable
from farmd.control.revisions.files import FARM_TOML
from farmd.model.cluster.nodes import Role
from farmd.model.module_options import ReadyOptions
from farmd.model.plans import ChangePlan, PlanStep, Risk

T = TypeVar("T")

ANSWER_S = 30.0
_READY_S = 180.0
_AGAIN_S = 0.3
_SPOOL = "apply"


@dataclass(frozen=True, slots=True)
class FolderOrder:
    """The content of a cluster folder, and what the person has agreed to. It names no path of the person's."""

    farm_toml: str | None
    """The folder's own text, without the cluster's members; None keeps the settings."""
    modules: dict[str, Any]
    """The files of the modules in `changes`, as `ClusterFiles.encode` writes them."""
    changes: tuple[str, ...]
    """The modules that the folder adds or changes, proxies last."""
    publisher: str
    """The node whose files become the first version of a new shared path."""
    removes: tuple[str, ...] = ()
    first_primaries: dict[str, str] = field(default_factory=dict)
    """By new mirror module, the node whose data it begins with."""
    unproven_proxies: tuple[ReadyOptions, ...] = ()
    """The proxies that were planned before their application ran, so that its port could not be tested."""
    accept: tuple[str, ...] = ()
    confirm_s: int = 0
    alone: bool = False
    restores: tuple[rebuild.FirstRestore, ...] = ()
    """The new mirror modules that begin with their newest backup."""
    later_restores: tuple[str, ...] = ()
    """The mirror modules in force that farmctl restores afterwards, each in an operation of its own."""


@dataclass(frozen=True, slots=True)
class SpooledFolder:
    """The `name` of a `FolderOrder` in the leader's state folder. It may hold secrets, so no record has it."""

    farm_toml: str
    name: str


@dataclass(slots=True)
class ApplyState(StoppedModules):
    """From the first stop for a removal on, the folder is half applied."""

    removing: str = ""
    """The module that release 7227c079 has stopped on all nodes."""


def spool(order: FolderOrder, farm_toml: Path, state_dir: Path) -> SpooledFolder:
    """Store `order` for an operation on this node, which has these paths, and return the operation's order."""
    spooled = SpooledFolder(str(farm_toml.absolute()), secrets.token_hex(8))
    with writing(folder := state_dir / _SPOOL, "Run farmctl as root, and see `df`"):
        folder.mkdir(0o700, exist_ok=True)
        replace_file(folder / f"{spooled.name}.json", json.dumps(to_json(order)).encode())
    return spooled


def apply_folder(run: Run[SpooledFolder, ApplyState]) -> Steps[None]:
    """Put the spooled folder in force, and yield the progress.

    Modules are removed only when all else runs. A module that needs the port or unit of a removed one follows it.
    """
    cluster, farm_toml = run.cluster.patient(ANSWER_S), Path(run.order.farm_toml)
    now = read_in_force(cluster, farm_toml)
    order = _unspool(now.config.state_dir, run.order.name)
    _forget_earlier_orders(now.config.state_dir, run.order.name)
    if not set(_stopped_modules(run).stopped) <= set(order.removes):  # An earlier folder has stopped them.
        yield from start_again(cluster, run.state)
    everything = (FARM_TOML, *order.changes)
    check_order(cluster, now, order)
    yield from rebuild.fetch_backups(cluster, _lacking_data(now, order, everything))
    if _modules_to_remove(now, order):
        yield from _commit(cluster, now, order, parts := _parts_that_fit(cluster, now, order, everything))
        now = read_in_force(cluster, farm_toml)
        for module in (module for module in now.config.modules if module.name in parts and not module.has_one_owner):
            yield from _await_ready(cluster.on(order.publisher), module.name)
        survey, removals = _examine_removals(cluster, now, order)
        yield from remove_modules(cluster, survey, removals, run.state, run.save)
        now = read_in_force(cluster, farm_toml)
    yield from _commit(cluster, now, order, everything)
    yield from rebuild.finish(cluster, order.restores)
    with suppress(FarmError):
        for data in cluster.client().modules().data["modules"]:
            if data["name"] in order.changes and data["mode"] == "farm" and fault_of(data):
                yield Progress("fault", condition(data), values={"module": data["name"]}, kind="warning")
    yield done("the folder is in force")


def _stopped_modules(run: Run[SpooledFolder, ApplyState]) -> ApplyState:
    """Return the state of `run`, with what the stopped operation before it has left stopped."""
    state = run.state
    state.inherit(run.record.inherited)
    if module := state.removing or run.record.inherited.get("removing"):
        state.stopped[module] = [name for name, member in run.members().items() if member["role"] == Role.NODE]
        state.removing = ""
    return state


def plan_folder(cluster: Clients, now: InForce, order: FolderOrder) -> ChangePlan:
    """Return the plan for bringing the files `now` to `order`. Raises FarmError if that would be refused."""
    steps: list[PlanStep] = []
    risks: list[Risk] = []
    if wanted_files(now, order, (FARM_TOML,)) != wanted_files(now, order):
        steps.append(PlanStep("change-settings", "Change farm.toml on all nodes"))
    present = {module.name for module in now.config.modules}
    for name in order.changes:
        verb = "change" if name in present else "add"
        steps.append(PlanStep(f"{verb}-module", f"{verb.capitalize()} the module {name}"))
    if _modules_to_remove(now, order):
        survey, removals = _examine_removals(cluster, now, order)
        removal_steps, risks = survey.plan(removals)
        steps += removal_steps
    if restored := [*(first.subject for first in order.restores), *order.later_restores]:
        steps.append(PlanStep("restore", f"Restore {listed(restored)} from the newest backup"))
        risks.append(Risk("restored", f"The data of {listed(restored)} are set aside for the newest backup"))
    basis = f"revision {now.revision}: {' '.join((*order.changes, *order.removes, *restored))}"
    return ChangePlan("Apply the folder", tuple(steps), tuple(risks), basis=basis)


def _plan_spooled(cluster: Clients, spooled: SpooledFolder) -> ChangePlan:
    cluster = cluster.patient(ANSWER_S)
    now = read_in_force(cluster, Path(spooled.farm_toml))
    return plan_folder(cluster, now, _unspool(now.config.state_dir, spooled.name))


KIND = OperationKind(
    SpooledFolder,
    ApplyState,
    apply_folder,
    what=lambda _: "apply of a folder",
    command="apply",
    plan=_plan_spooled,
    undo=lambda run: start_again(run.cluster, _stopped_modules(run)),
)


def _spooled_files(state_dir: Path) -> dict[str, Path]:
    return {file.stem: file for file in (state_dir / _SPOOL).glob("*.json")}


def _unspool(state_dir: Path, name: str) -> FolderOrder:
    """Read the order that `spool` has stored as `name`. Raises NotFound on another node."""
    if (own := _spooled_files(state_dir).get(name)) is None:
        raise FOLDER_IS_ELSEWHERE.error()
    with writing(own, "See `df`"):
        return from_json(FolderOrder, json.loads(own.read_text()))


def _forget_earlier_orders(state_dir: Path, name: str) -> None:
    """Delete the orders that were spooled before `name`. Later ones may wait in line."""
    files = _spooled_files(state_dir)
    with suppress(OSError):
        spooled_ns = files[name].stat().st_mtime_ns
        for file in files.values():
            if file.stat().st_mtime_ns < spooled_ns:
                file.unlink()


def check_order(cluster: Clients, now: InForce, order: FolderOrder) -> None:
    """Raise FarmError if a node would refuse the files that `order` makes of those in force, `now`, or a removal."""
    if _modules_to_remove(now, order):
        _examine_removals(cluster, now, order)
    else:
        _check_files(cluster, now, order)


def _examine_removals(cluster: Clients, now: InForce, order: FolderOrder) -> tuple[RemovalSurvey, list[PlannedRemoval]]:
    """Check `order`, and return what its removals do. Raises FarmError."""
    names = [module.name for module in _modules_to_remove(now, order)]
    survey = despite_restarts(partial(RemovalSurvey, cluster))
    removals = survey.examine(names)
    in_the_way = _check_files(cluster, now, order)
    return survey, survey.examine(names, stopped=in_the_way) if in_the_way else removals


def _check_files(cluster: Clients, now: InForce, order: FolderOrder) -> list[str]:
    """Raise FarmError if a node would refuse the files of `order`.

    Return the removed modules whose services must not run on, because a new proxy needs their port.
    """
    wanted = wanted_files(now, order, (FARM_TOML, *order.changes), order.removes)
    if wanted == wanted_files(now, order):
        return []
    try:
        _compare(cluster, wanted, ask_all=not order.alone)
    except Refused as error:
        program = error.values["program"] if PROXY_PORT_TAKEN.matches(error) else ""
        removed = _modules_to_remove(now, order)
        holders = [module.name for module in removed if {program, f"{program}.service"} & set(module.services)]
        if not holders:
            raise
        return holders
    return []


def wanted_files(
    now: InForce, order: FolderOrder, parts: Collection[str] = (), without: Collection[str] = ()
) -> dict[str, Any]:
    """Return the arguments of `Client.change_configuration` for the files `now`, with `parts` as `order` has them.

    A part is "farm.toml" or a module's name. The modules `without` are left out.
    """
    text = now.files.farm_toml
    if FARM_TOML in parts and order.farm_toml is not None:
        text = portable.for_cluster(order.farm_toml, text)
    in_force = now.files.encode()["modules"]
    modules = {path: file for path, file in in_force.items() if path.partition("/")[0] not in (*parts, *without)}
    modules |= {path: file for path, file in order.modules.items() if path.partition("/")[0] in parts}
    return {"farm_toml": text, "modules": modules, "based_on": now.revision}


def read_in_force(cluster: Clients, farm_toml: Path) -> InForce:
    """Return the files in force beside this node's `farm_toml`, waiting for a farmd that restarts."""
    return despite_restarts(partial(InForce.read, cluster, farm_toml))


def despite_restarts(call: Callable[[], T]) -> T:
    """Return the result of `call`, retrying while farmd restarts."""
    return retry(call, ANSWER_S, is_restarting, _AGAIN_S)


def unpublished_paths(publisher: Clients, paths: Sequence[str], within_s: float = 0) -> list[str]:
    """Return those of the shared `paths` that have no version. The sync agent gets `within_s` to learn of new ones."""
    states: dict[str, str] = {}
    for _ in Polls(within_s) if paths else ():
        with ignoring_errors():
            states |= {path["path"]: path["state"] for path in publisher.client().sync().data["paths"]}
            if states.keys() >= set(paths):
                break
    return [path for path in paths if states.get(path, "unpublished") == "unpublished"]


def as_progress(step: Progress) -> Progress:
    """Return the `step` of a nested operation as plain progress, so that it does not end the outer operation."""
    return replace(step, outcome="", answer=None, kind="progress" if step.kind == "result" else step.kind)


def _compare(cluster: Clients, wanted: dict[str, Any], *, ask_all: bool) -> None:
    """Raise FarmError if this node, or with `ask_all` any node, would refuse the `wanted` files."""
    despite_restarts(lambda: change.patient_client(cluster).compare_configuration(ask_all=ask_all, **wanted))


def _modules_to_remove(now: InForce, order: FolderOrder) -> list[ModuleConfig]:
    """Return the modules in force that `order` removes: a proxy before its application, and databases last.

    The main module of an application stands for all of it. Raises FarmError if `order` removes only a part.
    """
    modules = []
    for module in now.config.modules:
        main = module.application.name if module.application else module.name
        if (main in order.removes) != (module.name in order.removes):
            raise FOLDER_SPLITS_APPLICATION.error(application=main, module=module.name)
        modules += [module] if module.name == main and main in order.removes else []
    return sorted(modules, key=lambda module: (not module.proxy, bool(module.pair)))


def _lacking_data(now: InForce, order: FolderOrder, parts: Collection[str]) -> list[rebuild.FirstRestore]:
    """Return the restores of `order` whose modules are among `parts`, and have no mirror in the files `now`.

    Those of single folders always count: `farmctl cluster restore` orders only the ones that are new.
    """
    new = set(parts) - {module.name for module in now.config.modules if module.pair}
    return [first for first in order.restores if first.restore.module in new or not first.standby]


def _parts_that_fit(cluster: Clients, now: InForce, order: FolderOrder, parts: Sequence[str]) -> Sequence[str]:
    """Return those `parts` of `order` that the nodes accept beside the modules which are still to be removed."""

    def fit(tried: Sequence[str]) -> bool:
        """Return whether the nodes accept the files in force with the parts `tried`."""
        try:
            _compare(cluster, wanted_files(now, order, tried), ask_all=not order.alone)
        except (BadRequest, ConfigError, Refused):
            return False
        return True

    if fit(parts):
        return parts
    fitting: list[str] = []
    for part in parts:
        if fit([*fitting, part]):
            fitting.append(part)
    return fitting


def _commit(cluster: Clients, now: InForce, order: FolderOrder, parts: Collection[str]) -> Steps[None]:
    """Make `parts` of `order` the revision after `now`, wait until their modules run, and publish new shared paths."""
    firsts = {name: node for name, node in order.first_primaries.items() if name in parts}
    if (wanted := wanted_files(now, order, parts)) != wanted_files(now, order):
        mirrored = [module.name for module in now.config.modules if module.pair]
        wanted["first_primaries"] = {name: node for name, node in firsts.items() if name not in mirrored}
        steps = change.apply(cluster, shows_difference=False, confirm_s=order.confirm_s, alone=order.alone, **wanted)
        nodes = [node.name for node in now.config.nodes]
        yield from map(as_progress, rebuild.with_data_in_place(cluster, nodes, _lacking_data(now, order, parts), steps))
        now = read_in_force(cluster, now.config.path)
    for name, first in firsts.items():
        yield from _await_ready(cluster.on(first), name)
        yield Progress("primary", f"{name} has begun with the data of {first}", first)
    for node, restored in rebuild.restored_shared_paths(cluster, order.restores).items():
        in_force = [shared.path for shared in now.config.shared if shared.path in restored]
        if paths := unpublished_paths(cluster.on(node), in_force, ANSWER_S):
            yield from map(as_progress, sync(cluster.on(node), "publish", paths, accept=["overwrite", *order.accept]))
    started = [module.name for module in now.config.modules if module.name in parts and module.pair is None]
    for name in started if now.config.me in now.config.nodes else ():
        if data := (yield from wait_for_module(cluster, name, is_removed=False, patient=True)):
            require_started(data)
    publisher = cluster.on(None if order.publisher == now.config.me.name else order.publisher)
    own_paths = [shared.path for shared in now.config.shared if not shared.application]  # Those come by a deployment.
    if paths := unpublished_paths(publisher, own_paths, ANSWER_S):
        yield from map(as_progress, sync(publisher, "publish", paths, accept=list(order.accept)))
    for proxy in (proxy for proxy in order.unproven_proxies if proxy.to.partition(":")[0] in parts):
        plan = partial(cluster.client().plan_module, "proxy", proxy)  # It is refused while nothing listens there.
        retry(plan, ANSWER_S, lambda error: is_restarting(error) or PROXY_TARGET_SILENT.matches(error), _AGAIN_S)


def _await_ready(node: Clients, name: str) -> Steps[None]:
    """Wait until the module `name` is ready on `node`, unless it is not meant to run there. Raises FarmError."""
    state = f"{node.node or 'farmd'} does not answer"
    for poll in Polls(_READY_S):
        with suppress(FarmError):  # Its farmd restarts for the change.
            state = condition(module := node.client().module(name).data)
            is_meant_to_run = module["mode"] == "mirror" or module["wanted"] or module["trouble"] or module["waits_for"]
            if has_started(module) or module["state"] == "SECOND" or not is_meant_to_run:
                return
        yield from poll.remind(name, f": {state}")
    raise MODULE_DID_NOT_START.error(module=name, cause=state)
