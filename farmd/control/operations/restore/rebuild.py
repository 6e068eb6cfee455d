# SPDX-License-Identifier: Apache-2.0
"""The part of `farmctl apply DIR --restore` that gives new mirror modules their data.

The data are in place on the first primary before the cluster has the module, so its VIP never leads to an empty
database. Each task's result stays on that node, so an interrupted run needs no state of its own.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from farmd.base.errors import BadRequest, ConfigError, FarmError, Refused
from farmd.base.phrases import in_bytes, listed
from farmd.config.farm.values import FarmConfig
from farmd.config.module.values import ModuleConfig
from farmd.config.shared_paths import SharedPath
from farmd.control.operations.clients import Clients
from farmd.control.operations.progress import Progress, Steps
from farmd.control.operations.restore.pair import allow_backups, pair_states, wait_for_standby
from farmd.control.operations.restore.tasks import (
    NodeRestore,
    clean_up,
    finished_outcome,
    job_of,
    run_task,
    set_aside_text,
)
from farmd.model.restore import RestoreJob, RestoreOutcome, RestoreTask


@dataclass(frozen=True, slots=True)
class FirstRestore:
    """The restore with which a new mirror begins, on its first primary. Or that of one folder, which has no standby."""

    restore: NodeRestore
    job: RestoreJob
    standby: str = ""
    translated_owners: tuple[str, ...] = ()
    """The users and groups in the module's `user_ids` and `group_ids`, each as NAME:ID for every id that is listed."""

    @property
    def subject(self) -> str:
        """The module or the folder that is restored."""
        return self.restore.module if self.standby else self.job.shared_paths[0]


@dataclass(frozen=True, slots=True)
class SavedData:
    """What the cluster's repository has for a folder that `farmctl cluster restore` applies."""

    mirrors: tuple[str, ...]
    """The modules with a built-in backup."""
    folders: tuple[FirstRestore, ...]


def plan_restores(
    config: FarmConfig, new_mirrors: Collection[str], unpublished: Sequence[str], new_uploads: Sequence[str] = ()
) -> list[FirstRestore]:
    """Return a restore for each of the modules `new_mirrors` of `config` that has a `[backup]` table.

    Each of the `unpublished` shared paths, and of the upload folders `new_uploads`, goes to the first whose backups
    have it. Raises FarmError if a module does not say how to restore.
    """
    restores = []
    left = [shared for shared in config.shared if shared.path in unpublished and shared.is_backed_up]
    left += map(SharedPath, new_uploads)  # After the shared paths, in which they may lie.
    for module in config.modules:
        if module.name not in new_mirrors or module.pair is None or module.pair.backup is None:
            continue
        first, standby = module.pair.nodes
        holds = [shared for shared in left if module.pair.backup.shared and (not shared.nodes or first in shared.nodes)]
        left = [shared for shared in left if shared not in holds]
        job = replace(job_of(module), is_managed=False, shared_paths=tuple(shared.path for shared in holds))
        listed_ids = [*module.pair.user_ids.items(), *module.pair.group_ids.items()]
        owners = tuple(f"{name}:{number}" for name, numbers in listed_ids for number in numbers)
        restores.append(FirstRestore(NodeRestore(module.name, first, job.timeout_s), job, standby, owners))
    return restores


def unconfirmed_mirrors(cluster: Clients, modules: Sequence[ModuleConfig]) -> list[str]:
    """Return the names of those `modules` in force whose mirror has begun without a restore or a confirmation.

    Raises FarmError if one of them does not say how to restore.
    """
    names = []
    for module in modules:
        if module.pair is not None and module.pair.backup is not None:
            states = pair_states(cluster, module.name, module.pair.nodes).values()
            if any(state.is_primary and state.module.get("backup", {}).get("held") for state in states):
                job_of(module)  # It refuses a module without a restore command.
                names.append(module.name)
    return names


def fetch_backups(cluster: Clients, restores: Sequence[FirstRestore]) -> Steps[None]:
    """Have the node of each of `restores` fetch and check its backup. This changes nothing. Raises FarmError."""
    try:
        for first in restores:
            restore = first.restore
            text = f"{restore.node} fetches the newest backup of {first.subject}"
            yield Progress("fetch", text, restore.node, within_s=restore.task_s)
            fetched = yield from run_task(cluster, restore, RestoreTask.FETCH, first.job)
            yield Progress("fetched", f"{restore.node} has fetched {in_bytes(fetched.size_bytes)}", restore.node)
            if first.standby:
                yield from _warn_of_lacks(cluster, first, fetched)
    except (FarmError, KeyboardInterrupt):
        yield from _take_back(cluster, restores)
        raise


def with_data_in_place(
    cluster: Clients, nodes: Sequence[str], restores: Sequence[FirstRestore], commit: Steps[None]
) -> Steps[None]:
    """Put the fetched data of `restores` in place, and then run `commit`, which gives their modules to the `nodes`.

    If the exchange fails, or the nodes refuse the commit, the earlier data come back. Raises FarmError.
    """
    is_committing = False
    try:
        for first in restores:
            restore = first.restore
            text = f"{restore.node} sets aside what it has of {first.subject}, and puts the backup in its place"
            yield Progress("exchange", text, restore.node, within_s=restore.task_s)
            yield from run_task(cluster, restore, RestoreTask.REPLACE)
        _hold_new_modules(cluster, nodes, restores)
        is_committing = True
        yield from commit
    except (FarmError, KeyboardInterrupt) as error:
        # After any other end of a commit, the modules may yet come into force.
        if not is_committing or isinstance(error, BadRequest | ConfigError | Refused):
            yield from _take_back(cluster, restores)
        raise


def _warn_of_lacks(cluster: Clients, first: FirstRestore, fetched: RestoreOutcome) -> Steps[None]:
    module = first.restore.module
    if lacking := [path for path in first.job.shared_paths if path not in fetched.shared_paths]:
        text = f"the backup of {module} lacks {listed(lacking)}, so the files that are there now are published"
        yield Progress("shared", text, kind="warning")
    standby_ids = cluster.on(first.standby).client().owner_ids(list(fetched.users), list(fetched.groups)).data
    differing = set()
    for kind, ids in (("users", fetched.users), ("groups", fetched.groups)):
        for name, number in ids.items():
            both = {f"{name}:{number}", f"{name}:{standby_ids[kind].get(name)}"}
            if len(both) > 1 and not both <= set(first.translated_owners):
                differing.add(name)
    if differing:
        text = (
            f"{first.standby} has no or another id for {listed(sorted(differing))}, so it cannot take {module} over "
            f"until you run `farmctl module change {module}` on {first.restore.node}. Then export the folder again"
        )
        yield Progress("owners", text, first.standby, kind="warning")


def _take_back(cluster: Clients, restores: Sequence[FirstRestore]) -> Steps[None]:
    """Bring back the earlier data of `restores`, whose modules have not come into force. A failure is a warning."""
    for restore in (first.restore for first in restores):
        try:
            yield from run_task(cluster, restore, RestoreTask.UNDO)
        except FarmError as error:
            yield Progress("undo", f"{error.subject}: {error.cause}", restore.node, kind="warning")
        yield from clean_up(cluster, restore)


def restored_shared_paths(cluster: Clients, restores: Sequence[FirstRestore]) -> Mapping[str, Sequence[str]]:
    """Return the shared paths that `restores` have put in place, by node. Raises FarmError."""
    paths: dict[str, list[str]] = {}
    for restore in (first.restore for first in restores):
        if outcome := finished_outcome(cluster, restore, RestoreTask.REPLACE):
            paths.setdefault(restore.node, []).extend(outcome.shared_paths)
    return paths


def _hold_new_modules(cluster: Clients, nodes: Sequence[str], restores: Sequence[FirstRestore]) -> None:
    """Have the next new modules on `nodes` wait for the shared paths that `restores` have put in place on one node.

    Otherwise they would fail, or serve a package's default pages. Raises FarmError.
    """
    paths = [path for node_paths in restored_shared_paths(cluster, restores).values() for path in node_paths]
    for node in nodes if paths else ():
        with suppress(FarmError):  # A node that is away gets the files before its modules.
            cluster.on(node).client().await_paths(paths)


def finish(cluster: Clients, restores: Sequence[FirstRestore]) -> Steps[None]:
    """Let the backups of the modules in `restores` begin, and wait until their standbys have the data."""
    for first in restores:
        restore = first.restore
        if not first.standby:
            yield from clean_up(cluster, restore)
        elif outcome := finished_outcome(cluster, restore, RestoreTask.REPLACE):
            allow_backups(cluster, restore.module, restore.node)
            yield from clean_up(cluster, restore)
            text = f"{restore.module} is restored. {set_aside_text(restore.node, outcome.set_aside_in)}"
            yield Progress("restored", text, restore.node, {"module": restore.module}, kind="remark")
            yield from wait_for_standby(cluster, restore.module, first.standby)
