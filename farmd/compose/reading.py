# SPDX-License-Identifier: Apache-2.0
"""Asks Compose and the engine about a user's folder, and makes a release of it. Its functions raise OSError."""

from __future__ import annotations

import filecmp
import hashlib
import json
import os
import re
import shutil
import stat
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path, PurePath
from typing import Any

from farmd.base import programs
from farmd.base.files import checkout
from farmd.base.files.mount_table import MountTable
from farmd.compose import node_files
from farmd.compose.engine import FOLDER_LABEL, PROJECT_LABEL, ContainerEngine, Described, service_of
from farmd.compose.runner import compose_failure
from farmd.compose.stack import Stack
from farmd.config import stacks
from farmd.host import writes

COMPOSE_FILES = ("compose.yaml", "compose.yml", "docker-compose.yaml", "docker-compose.yml")
_LEAST_COMPOSE = (2, 24, 4)
"""The first version that knows `!override`."""
_NODES_OWN = ("/dev", "/proc", "/sys", "/run", "/var/run", "/tmp", "/var/tmp", "/var/log", "/usr", "/lib", "/etc/ssl")
"""A bind mount from here gives a container something of the node that it runs on."""
_ENGINES_OWN = ("/var/lib/docker", "/var/lib/containers")
_ASK_S = 60.0
_FOLLOWING_BYTES = 1 << 20
"""A larger file that containers may write holds data, and no settings."""
_WARNING = re.compile(r'level=warning msg="(.*)"$', re.MULTILINE)


@dataclass(frozen=True, slots=True)
class PlainProject:
    """A user's `folder`, as a plain Compose runs it. An empty `name` is left to Compose."""

    engine: ContainerEngine
    folder: Path
    name: str = ""

    def argv(self, *words: str) -> list[str]:
        """Return the command line of Compose that ends in `words`. It must run in the folder."""
        return [*self.engine.compose_argv, *([f"--project-name={self.name}"] if self.name else []), *words]

    def compose(self, *words: str, timeout_s: float | None = None) -> programs.CommandEnd:
        """Run Compose with `words` in the folder, and return what it has written."""
        environment = self.engine.environment | {"PWD": str(self.folder)}
        end = programs.run(self.argv(*words), timeout_s, environment=environment, folder=self.folder)
        if end.status:
            raise OSError(compose_failure(end.errors))
        return end

    def read_config(self) -> tuple[dict[str, Any], list[str]]:
        """Return the project's configuration with all files merged and all variables filled in, and the warnings."""
        end = self.compose("config", "--format=json", timeout_s=_ASK_S)
        warnings = [text.replace('\\"', '"') for text in _WARNING.findall(end.errors) if "`version`" not in text]
        return json.loads(end.output.replace("$$", "$")), list(dict.fromkeys(warnings))

    def containers(self, services: Collection[str]) -> list[Described]:
        """Describe the project's containers of `services`, also stopped ones."""
        containers = self.engine.containers(PROJECT_LABEL, self.name)
        return [container for container in containers if service_of(container) in services]


def has_compose_file(folder: Path) -> bool:
    """Return whether `folder` has a file that Compose reads unasked."""
    return any(os.path.exists(folder / name) for name in COMPOSE_FILES)


def engine_for(folder: Path) -> ContainerEngine:
    """Return the engine that has containers of the project in `folder`, or else the first that is installed."""
    installed = [engine for engine in map(ContainerEngine, stacks.ENGINES) if engine.is_installed]
    if not installed:
        raise OSError("neither Docker nor Podman is installed")
    for engine in installed[1:]:
        if engine.containers(FOLDER_LABEL, str(folder)):
            return engine
    return installed[0]


def require_compose(engine: ContainerEngine) -> None:
    """Raise OSError unless `engine` answers, and has a Docker Compose that is new enough."""
    if not engine.is_installed:
        raise OSError(f"{engine.name} is not installed")
    engine.start()
    end = programs.run([*engine.compose_argv, "version"], _ASK_S, environment=engine.environment)
    version = re.search(r"Docker Compose version v?(\d+)\.(\d+)\.(\d+)", end.output)
    if version is None or tuple(map(int, version.groups())) < _LEAST_COMPOSE:
        least = ".".join(map(str, _LEAST_COMPOSE))
        raise OSError(f"`{engine.name} compose` is not Docker Compose {least} or newer")


def data_binds(config: dict[str, Any], services: Iterable[str], folder: Path) -> list[str]:
    """Return the sources of the writable bind mounts of `services` that hold data on this node's own disk."""
    sources = set()
    for service in services:
        for mount in config["services"][service].get("volumes", ()):
            if mount["type"] == "bind" and not mount.get("read_only") and _holds_data(Path(mount["source"]), folder):
                sources.add(mount["source"])
    return sorted(sources)


def _holds_data(source: Path, folder: Path) -> bool:
    """Return whether the bound path `source` is for the data of the project in `folder`. It need not exist yet."""
    if not source.is_relative_to(folder):
        is_nodes = any(map(source.is_relative_to, (*_NODES_OWN, *_ENGINES_OWN))) or stacks.ROOT.is_relative_to(source)
        if is_nodes or (source.parent == Path("/etc") and not source.is_dir()):
            return False
    if not source.exists():
        return True
    return (source.is_dir() or source.is_file()) and writes.is_on_disk(MountTable(), source.resolve())


def node_paths(stack: Stack) -> list[str]:
    """Return the paths outside the project that the containers get, and that this node has. Each node needs them."""
    real_paths = {os.path.realpath(path) if stack.in_folder(path) is not None else path for path in stack.given_paths()}
    return sorted(
        path
        for path in real_paths
        if stack.in_folder(path) is None and os.path.exists(path) and path not in stack.data_binds
    )


def private_names(stack: Stack) -> set[str]:
    """Return the names in the folder of `stack` that belong to no release, because the stack runs without them."""
    folder = Path(stack.folder)
    mounted = (stack.in_folder(path) for path in (*stack.given_paths(), *stack.data_binds))
    compose_files = [path for path in folder.glob("*compose*.y*ml") if path.is_file()]
    needed = {".env", *(path.name for path in compose_files), *(str(name) for name in mounted if name is not None)}
    # The release is also the folder that a removal gives back. `compose config` merges what `env_file`, `extends` and
    # `include` name, and does not tell those names.
    for path in compose_files:
        words = set(re.findall(r"[\w./-]+", path.read_text(errors="replace")))
        needed.update(os.path.normpath(word) for word in words if os.path.isfile(folder / word))
    return checkout.left_out(folder, needed=needed)


def write_release(stack: Stack, target: Path, mirrored: Collection[str]) -> None:
    """Make the release of `stack` in the new folder `target`, without the data whose places are `mirrored` already."""
    folder = Path(stack.folder)
    private = private_names(stack)

    def is_left_out(path: Path) -> bool:
        name = path.relative_to(folder)
        return str(name) in private or not _is_released(path, is_data=str(stacks.PROJECT_FOLDER / name) in mirrored)

    def left_out(above: str, names: Sequence[str]) -> list[str]:
        return [name for name in names if is_left_out(Path(above, name))]

    project = target / stacks.PROJECT_FOLDER
    shutil.copytree(folder, project, symlinks=True, ignore=left_out)
    for above, folders, files in os.walk(project):  # Containers know owners by their numbers.
        for copied in (Path(above, name) for name in ("", *folders, *files)):
            original = os.lstat(folder / copied.relative_to(project))
            os.lchown(copied, original.st_uid, original.st_gid)
    node_files.save(stack, target / stacks.STACK_FILE)


def _is_released(path: Path, *, is_data: bool) -> bool:
    """Return whether `path` goes into a release. Of the data, only small files do: they may be settings."""
    status = path.lstat()
    if is_data:
        return stat.S_ISREG(status.st_mode) and status.st_size <= _FOLLOWING_BYTES
    return stat.S_IFMT(status.st_mode) in (stat.S_IFREG, stat.S_IFDIR, stat.S_IFLNK)


def files_digest(stack: Stack) -> str:
    """Return a checksum of the project's files that the containers of `stack` get from a release."""
    paths = {Path(path) for path in stack.given_paths() if stack.in_folder(path) is not None}
    for source in map(Path, stack.data_binds if stack.is_mirrored else ()):
        if source.is_relative_to(stack.folder) and source.is_file() and _is_released(source, is_data=True):
            paths.add(source)
    digest = hashlib.sha256()
    for path in sorted(file for top in paths for file in _files_below(top)):
        status = path.lstat()
        digest.update(os.fsencode(f"{path.relative_to(stack.folder)}\0{status.st_mode} {status.st_uid}\0"))
        if path.is_file():
            with path.open("rb") as file:
                digest.update(hashlib.file_digest(file, "sha256").digest())
    return digest.hexdigest()


def changed_data_folders(stack: Stack, since_ns: int) -> list[PurePath]:
    """Return the project's mirrored folders in which somebody has changed a file since `since_ns`."""
    changed = []
    for source in map(Path, stack.data_binds if stack.is_mirrored else ()):
        if source.is_dir() and any(file.lstat().st_mtime_ns > since_ns for file in _files_below(source)):
            changed.append(PurePath(source))
    return changed


def has_same_files(folder: Path, released: Path) -> bool:
    """Return whether `folder` has each file of the folder `released`, with the same content."""
    names = [str(file.relative_to(released)) for file in _files_below(released) if file.is_file()]
    return len(filecmp.cmpfiles(folder, released, names, shallow=False)[0]) == len(names)


def _files_below(top: Path) -> Iterator[Path]:
    """Yield the file `top`, or the files below the folder `top`, without those of a repository."""
    if top.is_file():
        yield top
    for above, folders, files in os.walk(top):
        folders[:] = [name for name in folders if name not in checkout.REPOSITORIES]
        yield from (Path(above, name) for name in files)
