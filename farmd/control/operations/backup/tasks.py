# SPDX-License-Identifier: Apache-2.0
"""The work with the repository that one node asks of another, and that farmd's own sandbox would forbid.

`python -m farmd.control.operations.backup.tasks FOLDER` does a task.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import Any

from farmd.base.files.durable import replace_file
from farmd.base.findings.catalogue.cluster_backups import REPOSITORY_NOT_SHARED
from farmd.base.findings.catalogue.sync import SYNC_BUSY
from farmd.base.net.codec import from_json, to_json
from farmd.base.places import DEFAULT_CONFIG
from farmd.config.farm import reader
from farmd.config.farm.values import FarmConfig
from farmd.config.module.values import BACKUP_TIMEOUT_S
from farmd.config.stacks import STACK_FILE
from farmd.control.operations.backup import history
from farmd.control.operations.backup.repository import Repository, ResticSnapshot, folder_subject
from farmd.control.operations.clients import Clients
from farmd.control.operations.deploying import archive
from farmd.control.operations.deploying.sync import sync
from farmd.control.operations.progress import Steps, is_restarting, retry, run
from farmd.control.operations.tasks import run_on
from farmd.host import tasks
from farmd.model.tasks import BACKUP_TASK, REPOSITORY_TASK
from farmd.modules.compose.engine import ContainerEngine, split_image_name
from farmd.modules.compose.images import lacking_images, pull_image
from farmd.modules.compose.node_files import parse_stack

_QUESTION_S = 300.0
_DEPLOYMENT_S = 3600.0
"""A deployment keeps all shared paths locked."""


class BackupWork(StrEnum):
    """What a `BackupTaskJob` asks for."""

    OPEN = "open"
    LIST = "list"
    SAVE_FOLDER = "save-folder"
    SAVE_RELEASE = "save-release"
    FETCH_RELEASE = "fetch-release"
    WRITE_FILES = "write-files"


@dataclass(frozen=True, slots=True)
class BackupTaskJob:
    """One task. Each kind of `work` uses only some of the fields."""

    work: BackupWork
    subject: str = ""
    """A folder's path, or the subject of snapshots."""
    snapshot: str = ""
    stack: str = ""
    texts: dict[str, str] = field(default_factory=dict, repr=False)
    """restic's variables, or files by their paths."""


@dataclass(frozen=True, slots=True)
class FoundBackup:
    """The snapshot that a person has asked for, and all of its subject, oldest first."""

    snapshot: ResticSnapshot
    snapshots: Sequence[ResticSnapshot]


def find_backup(cluster: Clients, node: str, module: str, backup: str = "") -> Steps[FoundBackup]:
    """Have `node` look up the built-in backup of `module` with the name `backup`, or the newest. Raises FarmError."""
    job = BackupTaskJob(BackupWork.LIST, module)
    answers = yield from run_on(cluster, [node], REPOSITORY_TASK, job, what="list the backups", within_s=_QUESTION_S)
    snapshots = from_json(list[ResticSnapshot], answers[node]["snapshots"])
    chosen = history.chosen_snapshot(snapshots, backup, repository=answers[node]["repository"], subject=module)
    return FoundBackup(chosen, snapshots)


def require_access(cluster: Clients, nodes: Sequence[str], repository: Repository) -> Steps[None]:
    """Raise FarmError unless all `nodes` open the very `repository` that this node does."""
    job = BackupTaskJob(BackupWork.OPEN, texts=dict(repository.variables))
    answers = yield from run_on(cluster, nodes, REPOSITORY_TASK, job, what="open the repository", within_s=_QUESTION_S)
    ident = repository.ident()
    if others := [node for node in nodes if answers[node]["ident"] != ident]:
        raise REPOSITORY_NOT_SHARED.error(repository=repository.name, nodes=others)


def run_backup_task(cluster: Clients, node: str, job: BackupTaskJob, what: str) -> Steps[Mapping[str, Any]]:
    """Have `node` do a `job` that may take long, and return the result. `what` is a verb. Raises FarmError."""
    return (yield from run_on(cluster, [node], BACKUP_TASK, job, what=what, within_s=BACKUP_TIMEOUT_S))[node]


def _work(job: BackupTaskJob) -> Mapping[str, Any]:
    if job.work is BackupWork.OPEN:
        return {"ident": Repository(job.texts).ident()}
    config = reader.load(DEFAULT_CONFIG)
    repository = Repository.stored(config.state_dir, tasks.tell)
    if job.work is BackupWork.LIST:
        return {"repository": repository.name, "snapshots": list(map(to_json, repository.snapshots(job.subject)))}
    os.nice(10)
    match job.work:
        case BackupWork.SAVE_FOLDER:
            source = os.path.realpath(job.subject)
            return {"snapshot": repository.save(folder_subject(job.subject), [source]), "source": source}
        case BackupWork.SAVE_RELEASE:
            return _save_release(config, repository, job.subject)
        case BackupWork.FETCH_RELEASE:
            folder = _fetch_release(repository, job.snapshot, job.subject)
            for module in config.modules:
                if module.name == job.stack and module.compose:
                    _pull_images(ContainerEngine(module.compose.engine), module.name, folder)
            return {"folder": str(folder)}
    for path, text in job.texts.items():
        if not os.path.lexists(path):  # The administrator may have put a newer one there.
            Path(path).parent.mkdir(parents=True, exist_ok=True)
            replace_file(Path(path), text.encode())
    return {}


def _save_release(config: FarmConfig, repository: Repository, path: str) -> Mapping[str, Any]:
    """Save the release at `path` as it was deployed, without what `prepare` has built. Return {} if there is none."""
    steps = retry(
        lambda: run(sync(Clients(config.api_socket), "export", [path])),
        _DEPLOYMENT_S,
        lambda error: SYNC_BUSY.matches(error) or is_restarting(error),
        1.0,
    )
    exported = steps[-1]["values"]
    try:
        if not os.listdir(source := exported["folder"]):
            return {}
        return {"snapshot": repository.save(folder_subject(path), [source]), "source": source, "note": exported["note"]}
    finally:
        shutil.rmtree(exported["folder"], ignore_errors=True)


def _fetch_release(repository: Repository, snapshot: str, source: str) -> Path:
    """Fetch the folder `source` of `snapshot`, and return the copy, which is for `archive.remove_unpacked`."""
    top = archive.make_private_folder()
    try:
        repository.restore(snapshot, top / "fetched")
        return (top / "fetched" / Path(source).relative_to("/")).rename(top / "files")
    except BaseException:
        shutil.rmtree(top, ignore_errors=True)
        raise


def _pull_images(engine: ContainerEngine, name: str, release: Path) -> None:
    """Pull the images of the `release` of the stack `name`. Its deployment names those that are still lacking.

    A tag may mean a newer image by now. That is not taken: it might convert the restored data.
    """
    stack = parse_stack((release / STACK_FILE).read_text())
    for service in lacking_images(engine, name, stack):
        image, platform = stack.images[service], stack.services[service].get("platform", "")
        tasks.tell(f"pulling {image.name}")
        if pull_image(engine, f"{split_image_name(image.name)[0]}@{image.id}", platform):
            pull_image(engine, image.name, platform)  # Only in containerd's store is an ID the registry's digest.


if __name__ == "__main__":
    tasks.run_task(BackupTaskJob, _work)
