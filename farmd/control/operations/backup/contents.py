# SPDX-License-Identifier: Apache-2.0
"""Backs up all that is in no mirror: shared paths, uploads and releases, and then the settings and secrets."""

from __future__ import annotations

import json
import platform
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.cluster_backups import FOLDER_NOT_BACKED_UP
from farmd.base.net.codec import from_json, to_json
from farmd.base.places import NAMED, NAMED_KEY
from farmd.config.farm.values import FarmConfig
from farmd.config.module.cluster_backup import SECRETS_OWNER
from farmd.control.access import application_secrets
from farmd.control.operations.backup.history import release_tags
from farmd.control.operations.backup.repository import SETTINGS, Repository, ResticSnapshot
from farmd.control.operations.backup.tasks import BackupTaskJob, BackupWork, run_backup_task
from farmd.control.operations.clients import Clients
from farmd.control.operations.progress import Progress, Steps, wait
from farmd.control.revisions import folder as cluster_files

_FILE = "cluster.json"
_LISTS = {"accounts": "accounts.json", "openid/owners": "openid-owners.json"}
_HOLDER_S = 120.0
"""After a change of the configuration, a node needs a moment to know the state of its folders."""


@dataclass(frozen=True, slots=True)
class SavedFolder:
    """A shared path, an upload folder, or the release of an application or a stack."""

    path: str
    nodes: tuple[str, ...] = ()
    """Those that have it; empty for all."""
    release_of: str = ""
    snapshot: str = ""
    source: str = ""
    """The folder's path in the snapshot."""
    note: str = ""
    """The comment of the release."""


@dataclass(frozen=True, slots=True, repr=False)
class SavedCluster:
    """The one file in a snapshot of the settings. Later releases must read it, so a new field needs a default."""

    files: dict[str, Any]
    """farm.toml and the modules, as `ClusterFiles.encode` writes them. New servers have keys of their own."""
    lists: dict[str, str] = field(default_factory=dict)
    """The secrets and the accounts, by the route that merges each."""
    folders: tuple[SavedFolder, ...] = ()
    node_files: dict[str, str] = field(default_factory=dict)
    """The files that each node needs beside a revision, by path."""
    console_certificate: tuple[str, ...] = ()
    """The chain and the key, if the console has a certificate for its name."""
    system: str = ""

    @classmethod
    def read(cls, repository: Repository, snapshot: ResticSnapshot) -> SavedCluster:
        """Return what the `snapshot` of the settings has. Raises FarmError."""
        return from_json(cls, json.loads(repository.read_text(snapshot, _FILE)))


def folders_of(config: FarmConfig) -> Iterator[SavedFolder]:
    """Yield the folders to back up. Upload folders follow the shared paths, in which they may lie."""
    for shared in config.shared:
        yield SavedFolder(str(config.path.absolute().parent / shared.path), shared.nodes, shared.application)
    for folder in config.uploads:
        if folder.module not in config.backed_up_elsewhere:
            yield SavedFolder(str(folder.path))


def system_name() -> str:
    """Return this server's distribution and its release, on which the versions of its databases depend."""
    with suppress(OSError):
        release = platform.freedesktop_os_release()
        return f"{release['ID']} {release.get('VERSION_ID', '').partition('.')[0]}".strip()
    return ""


def save_contents(cluster: Clients, config: FarmConfig, repository: Repository) -> Steps[None]:
    """Back up the folders and the settings of the cluster `config`. Raises FarmError.

    If a folder fails, the others and the settings are still saved, and its last snapshot stands in for it.
    """
    folders, failures = [], []
    for folder in folders_of(config):
        try:
            folders += yield from _save_folder(cluster, config, folder)
        except FarmError as error:
            failures.append(error)
            yield Progress("folder", f"{folder.path} is not backed up: {error.cause}", kind="warning")
            folders += _last_saved(repository, folder.path)
    yield Progress("settings", f"{config.me.name} backs up the settings, secrets and accounts", config.me.name)
    saved = replace(_settings(config), folders=tuple(folders))
    tags = release_tags(cluster, [node.name for node in config.nodes])
    repository.save_text(SETTINGS, _FILE, json.dumps(to_json(saved), indent=1), tags)
    if failures:
        raise failures[0]


def _last_saved(repository: Repository, path: str) -> list[SavedFolder]:
    newest = repository.snapshots(SETTINGS)[-1:]
    return [old for snapshot in newest for old in SavedCluster.read(repository, snapshot).folders if old.path == path]


def _save_folder(cluster: Clients, config: FarmConfig, folder: SavedFolder) -> Steps[list[SavedFolder]]:
    """Have a node with all files of `folder` back it up. Return it as saved, or nothing if it has no files yet."""
    nodes = sorted(folder.nodes or (node.name for node in config.nodes), key=lambda node: node != config.me.name)
    states: dict[str, str] = {}

    def is_known() -> bool:
        states.update({node: _state_on(cluster.on(node), folder.path) for node in nodes})
        return "current" in states.values() or set(states.values()) - {""} == {"unpublished"}

    if not (yield from wait(is_known, _HOLDER_S, what=f"a node with all files of {folder.path}", every_s=1.0)):
        raise FOLDER_NOT_BACKED_UP.error(path=folder.path)
    if not (node := next((node for node in nodes if states[node] == "current"), "")):
        return []
    what = f"the release of {folder.release_of}" if folder.release_of else folder.path
    yield Progress("folder", f"{node} backs up {what}", node, {"path": folder.path})
    job = BackupTaskJob(BackupWork.SAVE_RELEASE if folder.release_of else BackupWork.SAVE_FOLDER, folder.path)
    result = yield from run_backup_task(cluster, node, job, f"back up {what}")
    return [replace(folder, **result)] if result else []


def _state_on(node: Clients, path: str) -> str:
    """Return the state of the shared path or upload folder `path` on `node`; "" if that does not tell."""
    with suppress(FarmError):
        status = node.client().status().data
        states = {shared["directory"]: shared["state"] for sync in status.get("sync", ()) for shared in sync["paths"]}
        states |= {folder["path"]: folder["state"] for folder in status.get("uploads", ())}
        return states.get(path, "")
    return ""


def _settings(config: FarmConfig) -> SavedCluster:
    secrets = application_secrets.parse(_text_of(config.state_dir / application_secrets.FILE) or "[]")
    of_applications = {key: secret for key, secret in secrets.items() if secret.application != SECRETS_OWNER}
    lists = {route: text for route, name in _LISTS.items() if (text := _text_of(config.state_dir / name))}
    paths = [config.path.with_name("openid.toml")]
    if config.notify and config.notify.password_file:
        paths.append(config.notify.password_file)
    certificate = tuple(_text_of(config.path.with_name(name)) for name in (NAMED, NAMED_KEY))
    return SavedCluster(
        replace(cluster_files.read(config), keys={}).encode(),
        lists | {"secrets": application_secrets.render(of_applications)},
        node_files={str(path): text for path in paths if (text := _text_of(path))},
        console_certificate=certificate if all(certificate) else (),
        system=system_name(),
    )


def _text_of(path: Path) -> str:
    with suppress(FileNotFoundError):
        return path.read_text()
    return ""
