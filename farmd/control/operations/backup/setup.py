# SPDX-License-Identifier: Apache-2.0
"""`farmctl cluster backup`: gives the cluster a repository, and backs everything up now. It may be repeated."""

from __future__ import annotations

import secrets
import shutil
from collections.abc import Iterator, Mapping
from functools import partial
from pathlib import Path

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue import cluster_backups as findings
from farmd.base.phrases import listed
from farmd.config.farm import reader
from farmd.config.farm.values import FarmConfig
from farmd.config.module.cluster_backup import BACKUP_MODULE, MODULE_TEXT, SECRETS_OWNER, backup_module
from farmd.control.operations.apply.apply_folder import ANSWER_S, as_progress, despite_restarts
from farmd.control.operations.apps.modules import change_modules
from farmd.control.operations.backup.contents import folders_of, save_contents
from farmd.control.operations.backup.repository import CLUSTER_ID, Repository, stored_variables
from farmd.control.operations.backup.tasks import require_access
from farmd.control.operations.clients import Clients
from farmd.control.operations.module_changes.module_change import nodes_of
from farmd.control.operations.packages import install_packages, lacking_packages, package_risks, package_steps
from farmd.control.operations.planning import away_risks, member_status, serving_nodes
from farmd.control.operations.progress import Progress, Steps, done, slow_call
from farmd.control.operations.restore.backup_now import back_up_now
from farmd.model.cluster.nodes import SILENT
from farmd.model.plans import ChangePlan, PlanStep, Risk

RESTIC = "restic"


def set_up_backup(cluster: Clients, farm_toml: Path, repository: Repository) -> Steps[None]:
    """Have the cluster back everything up to `repository`, now and daily. Raises FarmError."""
    config = reader.load(farm_toml)
    if not backup_module(config.modules) and any(module.name == BACKUP_MODULE for module in config.modules):
        raise findings.BACKUP_MODULE_NAME_TAKEN.error(module=BACKUP_MODULE)
    cluster_id = stored_variables(config.state_dir).get(CLUSTER_ID) or secrets.token_hex(8)
    examine = partial(slow_call, partial(_is_new, repository, cluster_id), f"the repository {repository.name}")
    is_new = (yield from examine()) if shutil.which(RESTIC) else None
    plan = _setup_plan(cluster, config, repository, is_new=is_new)
    cluster.agree(lambda: plan)
    yield from install_packages(cluster, [RESTIC])
    if (yield from examine()) if is_new is None else is_new:
        yield Progress("create", f"creating the repository {repository.name}")
        yield from slow_call(repository.create, "restic")
    yield Progress("access", "each node opens the repository")
    yield from require_access(cluster, living_node_names(cluster), repository)
    store_variables(cluster, {**repository.variables, CLUSTER_ID: cluster_id})
    if not backup_module(config.modules):
        yield from change_modules(cluster, {BACKUP_MODULE: MODULE_TEXT})
    yield from _save_everything(cluster, reader.load(farm_toml))
    text = f"the cluster is backed up to {repository.name}, and will be every day. "
    yield done(text + "Keep that name and the password outside of the cluster: nothing else brings it back")


def back_up_cluster(cluster: Clients, farm_toml: Path) -> Steps[None]:
    """Back everything up now, to the cluster's repository. Raises FarmError."""
    config = reader.load(farm_toml)
    if not backup_module(config.modules):
        raise findings.NO_REPOSITORY.error()
    name = Repository.stored(config.state_dir).name
    cluster.agree(lambda: ChangePlan(f"Back the cluster up to {name}", tuple(_saving_steps(config))))
    yield from _save_everything(cluster, config)
    yield done(f"the cluster is backed up to {name}")


def living_node_names(cluster: Clients) -> list[str]:
    """Return the names of the nodes that are not away."""
    return [member["name"] for member in nodes_of(cluster) if member["state"] not in SILENT]


def store_variables(cluster: Clients, variables: Mapping[str, str]) -> None:
    """Make `variables` the only ones that restic gets on all nodes. Raises FarmError."""
    client = cluster.patient(ANSWER_S).client()
    names = despite_restarts(partial(client.secrets, SECRETS_OWNER)).data["names"]
    despite_restarts(partial(client.commit_secrets, SECRETS_OWNER, {**dict.fromkeys(names), **variables}))


def _is_new(repository: Repository, cluster_id: str) -> bool:
    """Return whether `repository` has yet to be created. Raises Refused if it has another cluster's backups."""
    if not repository.exists():
        return True
    if any(snapshot.values("cluster") != [cluster_id] for snapshot in repository.snapshots()):
        raise findings.REPOSITORY_OF_OTHER_CLUSTER.error(repository=repository.name)
    return False


def _setup_plan(cluster: Clients, config: FarmConfig, repository: Repository, *, is_new: bool | None) -> ChangePlan:
    """Return the plan of `set_up_backup`. `is_new` is None if this node has no restic to ask."""
    lacking, status = lacking_packages(cluster, [RESTIC]), member_status(cluster)
    steps = list(package_steps(lacking))
    if is_new is not False:
        steps.append(PlanStep("create", "Create the repository" + ("" if is_new else ", if it is new")))
    steps.append(PlanStep("access", "Each node opens the repository, and keeps its password among the secrets"))
    if not backup_module(config.modules):
        steps.append(PlanStep("add-module", f"Add the module {BACKUP_MODULE}, which backs everything up daily"))
    risks = [
        Risk("secrets-backed-up", "Whoever has the repository and its password can read all data and secrets"),
        *package_risks(lacking),
        *away_risks(status, serving_nodes(status), "Its access to the repository is not checked"),
    ]
    return ChangePlan(f"Back the cluster up to {repository.name}", (*steps, *_saving_steps(config)), tuple(risks))


def _saving_steps(config: FarmConfig) -> Iterator[PlanStep]:
    written = {module.name for module in config.modules if "backup" in module.stated_keys}
    for module in (module for module in config.modules if module.pair):
        if module.name in written:
            yield PlanStep("backup", f"Back up {module.name} by its own [backup] table")
        elif module.name not in config.backed_up_elsewhere:
            yield PlanStep("backup", f"Back up the data of {module.name}. Writes pause for less than a second")
    for folder in folders_of(config):
        yield PlanStep(
            "folder", f"Back up {f'the release of {folder.release_of}' if folder.release_of else folder.path}"
        )
    yield PlanStep("settings", "Back up the settings, secrets and accounts")
    if config.backed_up_elsewhere:
        yield PlanStep("left-out", f"Leave out the data of {listed(config.backed_up_elsewhere)}: `backed_up_elsewhere`")


def _save_everything(cluster: Clients, config: FarmConfig) -> Steps[None]:
    """Back up each mirror, and then the rest. Raises the first failure when all others are done."""
    failures = []
    for module in (module for module in config.modules if module.pair and module.pair.backup):
        try:
            yield from map(as_progress, back_up_now(cluster, module, ready_within_s=ANSWER_S))
        except FarmError as error:
            failures.append(error)
            yield Progress("backup", f"{error.subject}: {error.cause}", kind="warning")
    yield from save_contents(cluster, config, Repository.stored(config.state_dir))
    if failures:
        raise failures[0]
