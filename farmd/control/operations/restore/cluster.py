# SPDX-License-Identifier: Apache-2.0
"""`farmctl cluster restore --from`: fills a new cluster with all that the repository has of a lost one.

Each step looks at what is there already, so an interrupted run is repeated. The module that makes backups comes last:
until then nothing is written to the repository, so half a cluster never becomes the newest backup.
"""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue import cluster_backups as findings
from farmd.base.phrases import listed
from farmd.config.edit import Remove, Set, TomlEdit, edit, values_of
from farmd.config.farm import reader
from farmd.config.farm.values import FarmConfig
from farmd.config.module.cluster_backup import backup_module, built_in_command
from farmd.config.module.folder import MODULES, load_modules
from farmd.config.module.reader import MODULE_FILE
from farmd.config.module.values import BACKUP_TIMEOUT_S, ModuleConfig
from farmd.control.operations import follower
from farmd.control.operations.apply.apply_folder import ANSWER_S, as_progress, despite_restarts
from farmd.control.operations.apply.folder_review import FolderRequest
from farmd.control.operations.apps.deploy import AppOrder
from farmd.control.operations.apps.modules import change_modules, wait_for_all_nodes
from farmd.control.operations.apps.plan import release_file
from farmd.control.operations.backup import history
from farmd.control.operations.backup.contents import SavedCluster, SavedFolder, system_name
from farmd.control.operations.backup.repository import (
    CLUSTER_ID,
    SETTINGS,
    Repository,
    ResticSnapshot,
    folder_subject,
    stored_variables,
)
from farmd.control.operations.backup.setup import RESTIC, living_node_names, store_variables
from farmd.control.operations.backup.tasks import BackupTaskJob, BackupWork, require_access, run_backup_task
from farmd.control.operations.clients import Clients
from farmd.control.operations.compose import deploy as stack_deploy
from farmd.control.operations.databases.logins import admit_applications
from farmd.control.operations.operator import Operator
from farmd.control.operations.packages import install_packages, lacking_packages, package_risks, package_steps
from farmd.control.operations.progress import Progress, Steps, done, slow_call, wait
from farmd.control.operations.restore.rebuild import FirstRestore, SavedData
from farmd.control.operations.restore.tasks import NodeRestore
from farmd.control.revisions import folder as cluster_files
from farmd.control.revisions import portable
from farmd.control.revisions.files import FARM_TOML, ClusterFiles
from farmd.model.plans import ChangePlan, Needs, PlanStep, Risk
from farmd.model.restore import RestoreJob
from farmd.model.rolling import APP_CHECK_S, ReleaseOrder

_RESTORING = "RESTORED_SNAPSHOT"
"""Stands among restic's variables until the restore is complete, so that a second run goes on with the same backup."""
_UPLOADS_S = 1800.0
_OF_NEW_NETWORK = ("name", "delivery", "gateway")
"""The keys of `[farm]` that stay as `farmctl init` has written them."""


@dataclass(frozen=True, slots=True)
class _ClusterBackup:
    """The backup that is restored."""

    snapshot: ResticSnapshot
    saved: SavedCluster
    files: ClusterFiles
    modules: Sequence[ModuleConfig]
    """Without the one that makes backups, whose name is `backup_module`."""
    backup_module: str
    mirrors: Mapping[str, ResticSnapshot]
    """The newest built-in backup of each mirror module that has one."""

    @property
    def packages(self) -> list[str]:
        """The packages that the modules need."""
        return list(dict.fromkeys([RESTIC, *(name for module in self.modules for name in module.needed_packages)]))


def restore_cluster(
    cluster: Clients, operator: Operator, farm_toml: Path, repository: Repository, *, resumes_backups: bool
) -> Steps[None]:
    """Bring the newest backup in `repository` into this new cluster. Raises FarmError."""
    config = reader.load(farm_toml)
    begun_with = stored_variables(config.state_dir).get(_RESTORING, "")
    if config.modules and not begun_with:
        raise findings.CLUSTER_NOT_NEW.error(modules=[module.name for module in config.modules])
    if not shutil.which(RESTIC):
        lacking = lacking_packages(cluster, [RESTIC])
        what = f"Install restic, to read {repository.name}. The plan of the restore follows"
        cluster.agree(lambda: ChangePlan(what, tuple(package_steps(lacking)), tuple(package_risks(lacking))))
        yield from install_packages(cluster, [RESTIC])
    with tempfile.TemporaryDirectory(prefix="farmctl-") as staging:
        folder = Path(staging)
        read = partial(_read_backup, repository, begun_with if config.modules else "", folder)
        backup = yield from slow_call(read, f"the repository {repository.name}")
        plan = _plan(cluster, config, backup, resumes_backups=resumes_backups)
        cluster.agree(lambda: plan)
        yield from install_packages(cluster, [RESTIC])
        yield from require_access(cluster, living_node_names(cluster), repository)
        yield from install_packages(cluster, backup.packages)
        store_variables(cluster, {**repository.variables, _RESTORING: backup.snapshot.ident})
        yield from _restore_secrets(cluster, backup.saved)
        _fit_folder(cluster, config, backup, folder)
        data = SavedData(tuple(backup.mirrors), tuple(_folder_restores(config, backup.saved)))
        has_backups = bool(backup.mirrors) or any(module.pair and module.pair.backup for module in backup.modules)
        request = FolderRequest(cluster, operator, folder, accept=("overwrite",), restores=has_backups, saved=data)
        undeployed = {folder.release_of for folder in backup.saved.folders}
        for step in request.run(farm_toml):
            awaits_release = step.step == "fault" and step.values["module"] in undeployed
            if not (step.step == "difference" or step.outcome or awaits_release):
                yield as_progress(step)
    yield from wait_for_all_nodes(cluster, cluster.client().configuration().data["revision"]["number"])
    for module in (module for module in backup.modules if module.pair):
        yield from admit_applications(cluster, module.name)  # A password may be newer or older than its database.
    yield from _deploy_releases(cluster, config, backup)
    yield from _await_uploads(cluster)
    if not resumes_backups:
        store_variables(cluster, {})
        yield done("the cluster is restored, and makes no backup")
        return
    variables = {**repository.variables, CLUSTER_ID: backup.snapshot.values("cluster")[0]}
    store_variables(cluster, {**variables, _RESTORING: backup.snapshot.ident})
    text = backup.files.modules[f"{backup.backup_module}/{MODULE_FILE}"].data.decode()
    yield from change_modules(cluster, {backup.backup_module: text})
    store_variables(cluster, variables)
    yield done(f"the cluster is restored, and is backed up to {repository.name} again: see `farmctl status`")


def _read_backup(repository: Repository, ident: str, folder: Path) -> _ClusterBackup:
    """Read the backup of the settings with the ID `ident`, or the newest, and write its modules into `folder`."""
    snapshots = repository.snapshots()
    of_settings = [snapshot for snapshot in snapshots if snapshot.subject == SETTINGS]
    snapshot = history.chosen_snapshot(of_settings, ident, repository=repository.name, subject="a cluster")
    saved = SavedCluster.read(repository, snapshot)
    files = ClusterFiles.decode(saved.files)
    cluster_files.write_modules(files.modules, folder, 0o700)
    modules = list(load_modules(folder / FARM_TOML))
    if (own := backup_module(modules)) is None:
        raise findings.NO_BACKUP_YET.error(repository=repository.name, subject="a cluster")
    modules.remove(own)
    shutil.rmtree(own.folder)
    elsewhere = values_of(files.farm_toml)["farm"].get("backed_up_elsewhere", ())
    names = {module.name for module in modules if module.pair and not module.pair.backup}.difference(elsewhere)
    mirrors = {newest.subject: newest for newest in snapshots if newest.subject in names}
    return _ClusterBackup(snapshot, saved, files, modules, own.name, mirrors)


def _plan(cluster: Clients, config: FarmConfig, backup: _ClusterBackup, *, resumes_backups: bool) -> ChangePlan:
    named = {node for module in backup.modules for node in module.named_nodes}
    named |= {node for module in backup.modules if module.pair for node in module.pair.nodes}
    if absent := sorted(named.difference(member.name for member in config.members)):
        raise findings.RESTORE_LACKS_NODES.error(nodes=absent)
    lacking = lacking_packages(cluster, backup.packages)
    steps = [
        *package_steps(lacking),
        PlanStep("settings", f"Take the settings, secrets and accounts from {history.age_text(backup.snapshot)}"),
    ]
    risks = [Risk("restored", "What was written after the backup is lost"), *package_risks(lacking)]
    present = {module.name for module in config.modules}
    for module in (module for module in backup.modules if module.name not in present):
        if module.name in backup.mirrors:
            steps.append(
                PlanStep("restore", f"Restore {module.name} from {history.age_text(backup.mirrors[module.name])}")
            )
        elif module.pair and module.pair.backup:
            steps.append(PlanStep("restore", f"Restore {module.name} by its own [backup] table"))
        elif module.pair:
            text = f"The repository has no data of {module.name}, which begins with those that its first node has now"
            risks.append(Risk("no-data", text))
        else:
            steps.append(PlanStep("add-module", f"Add the module {module.name}"))
    if paths := [folder.path for folder in backup.saved.folders if not folder.release_of]:
        steps.append(PlanStep("folders", f"Restore {listed(paths)}"))
    if names := [folder.release_of for folder in backup.saved.folders if folder.release_of]:
        steps.append(PlanStep("deploy", f"Deploy {listed(names)}. {history.releases_text(backup.snapshot)}"))
    if resumes_backups:
        steps.append(PlanStep("backups", "Back up to this repository again"))
        text = "This cluster's backups become the newest. For a test beside the real cluster, add --no-backups"
        risks.append(Risk("backups-resume", text))
    if backup.saved.system != system_name():
        text = f"The old servers ran {backup.saved.system}. A database needs the major version that it had there"
        risks.append(Risk("other-system", text))
    if values_of(backup.files.farm_toml)["farm"].get("third_vote") and not config.tiebreaker:
        text = "The old cluster had a tiebreaker. Give this one its own with `farmctl cluster tiebreaker`"
        risks.append(Risk("no-tiebreaker", text, Needs.NOTHING))
    return ChangePlan("Restore the cluster", tuple(steps), tuple(risks), basis=backup.snapshot.ident)


def _restore_secrets(cluster: Clients, saved: SavedCluster) -> Steps[None]:
    """Give all nodes the secrets, the accounts and the private files of `saved`. What is newer here stays."""
    yield Progress("secrets", "all nodes get the secrets and the accounts")
    for node in living_node_names(cluster):
        client = cluster.patient(ANSWER_S).on(node).client()
        for route, text in saved.lists.items():
            despite_restarts(partial(client.merge_list, route, text))
        if saved.node_files:
            job = BackupTaskJob(BackupWork.WRITE_FILES, texts=saved.node_files)
            yield from run_backup_task(cluster, node, job, f"write {listed(list(saved.node_files))}")
        if saved.console_certificate:
            try:
                client.install_certificate(*saved.console_certificate)
            except FarmError as error:
                text = f"the console of {node} does not get its certificate: {error.cause}"
                yield Progress("certificate", text, node, kind="warning")


def _fit_folder(cluster: Clients, config: FarmConfig, backup: _ClusterBackup, folder: Path) -> None:
    """Make `folder`, which has the modules of `backup`, a cluster folder for the new servers in `config`."""
    old, new = values_of(backup.files.farm_toml), values_of(config.path.read_text())
    text = portable.for_folder(backup.files.farm_toml)
    edits: list[TomlEdit] = [
        Set(("farm", key), new["farm"][key]) if key in new["farm"] else Remove(("farm", key)) for key in _OF_NEW_NETWORK
    ]
    if webhooks := old.get("notify", {}).get("webhooks"):
        edits.append(Set(("notify", "webhooks"), webhooks))
    (folder / FARM_TOML).write_text(edit(text, *edits))
    for module in backup.modules:
        if module.pair and module.name in backup.mirrors and module.source == MODULE_FILE:
            file = folder / MODULES / module.name / MODULE_FILE
            owner_edits = _owner_edits(cluster, module, module.pair.nodes, backup.mirrors[module.name])
            file.write_text(edit(file.read_text(), *owner_edits))


def _owner_edits(
    cluster: Clients, module: ModuleConfig, nodes: Sequence[str], snapshot: ResticSnapshot
) -> list[TomlEdit]:
    """Return the edits that give the mirror `module` the ids which the owners of its files have on the new `nodes`."""
    assert module.pair is not None
    users = sorted({*snapshot.values("user"), *module.pair.user_ids})
    groups = sorted({*snapshot.values("group"), *module.pair.group_ids})
    answers = [cluster.on(node).client().owner_ids(users, groups).data for node in nodes]
    edits: list[TomlEdit] = []
    for key, kind, names in (("user_ids", "users", users), ("group_ids", "groups", groups)):
        ids = {name: sorted({ids[kind][name] for ids in answers if name in ids[kind]}) for name in names}
        edits.append(Remove((key,)))
        edits += [Set((key, name), numbers) for name, numbers in ids.items() if len(numbers) > 1]
    return edits


def _folder_restores(config: FarmConfig, saved: SavedCluster) -> Iterator[FirstRestore]:
    """Yield a restore for each shared path and upload folder of `saved` that the cluster `config` does not have yet."""
    present = {config.path.absolute().parent / shared.path for shared in config.shared}
    present |= {folder.path for folder in config.uploads}
    for number, folder in enumerate(saved.folders, 1):
        if not folder.release_of and Path(folder.path) not in present:
            job = RestoreJob(
                built_in_command("restore", folder_subject(folder.path)),
                directories=(),
                timeout_s=BACKUP_TIMEOUT_S,
                backup=folder.snapshot,
                is_managed=False,
                shared_paths=(folder.path,),
                other_names={folder.path: folder.source},
            )
            yield FirstRestore(NodeRestore(f"folder.{number}", _first_node(config, folder), job.timeout_s), job)


def _first_node(config: FarmConfig, folder: SavedFolder) -> str:
    return folder.nodes[0] if folder.nodes else config.nodes[0].name


def _await_uploads(cluster: Clients) -> Steps[None]:
    """Wait until each living node has the restored uploads. Else the next backup might take an empty copy."""
    nodes, lagging = living_node_names(cluster), ["the upload folders"]

    def are_everywhere() -> bool:
        copies = [(node, copy) for node in nodes for copy in cluster.on(node).client().status().data.get("uploads", ())]
        # A node that has not heard of the files yet takes its empty copy for current.
        filled = {copy["path"] for _, copy in copies if copy["files"]}
        lagging[:] = [
            f"{copy['path']} on {node}"
            for node, copy in copies
            if copy["state"] != "current" or copy["lacking_files"] or (copy["path"] in filled and not copy["files"])
        ]
        return not lagging

    what = "the uploads to reach all nodes"
    if not (yield from wait(are_everywhere, _UPLOADS_S, what=what, why=lambda: f": {listed(lagging)}", every_s=1.0)):
        raise findings.UPLOADS_NOT_SPREAD.error(names=lagging)


def _deploy_releases(cluster: Clients, config: FarmConfig, backup: _ClusterBackup) -> Steps[None]:
    """Deploy the saved release of each application and stack that has none. One that fails holds no other up."""
    stacks = {module.name for module in backup.modules if module.compose}
    failed = []
    for folder in (folder for folder in backup.saved.folders if folder.release_of):
        try:
            yield from _deploy(cluster, _first_node(config, folder), folder, is_stack=folder.release_of in stacks)
        except FarmError as error:
            failed.append(folder.release_of)
            yield Progress("deploy", str(error), kind="warning")
    if failed:
        raise findings.RELEASES_NOT_RESTORED.error(names=failed)


def _deploy(cluster: Clients, node: str, folder: SavedFolder, *, is_stack: bool) -> Steps[None]:
    name, leader = folder.release_of, cluster.on(node)
    if stack_deploy.released_stack(leader, name) if is_stack else release_file(leader, name):
        return
    yield Progress("deploy", f"{node} fetches the release of {name}, and deploys it", node)
    job = BackupTaskJob(BackupWork.FETCH_RELEASE, folder.source, folder.snapshot, stack=name if is_stack else "")
    source = (yield from run_backup_task(cluster, node, job, f"fetch the release of {name}"))["folder"]
    release = ReleaseOrder(source=source, note=folder.note, check_timeout_seconds=APP_CHECK_S, is_unpacked=True)
    if is_stack:
        steps = follower.start(leader, stack_deploy.KIND_NAME, stack_deploy.StackOrder(name, release))
    else:
        steps = follower.start(leader, "application", AppOrder(name, release))
    yield from map(as_progress, steps)
