# SPDX-License-Identifier: Apache-2.0
"""Asks Compose and the engine about a user's folder, and makes a release of it. Its functions raise OSError."""

from __future__ import annotations

import filecmp
import hashlib
import json
import os
import re
import shlex
import shutil
import stat
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path, PurePath
from typing import Any

from farmd.base import programs
from farmd.base.files import checkout
from farmd.config import stacks
from farmd.modules.compose import binds, node_files
from farmd.modules.compose.engine import FOLDER_LABEL, PROJECT_LABEL, ContainerEngine, Described, is_farmds, service_of
from farmd.modules.compose.runner import compose_failure
from farmd.modules.compose.stack import Stack

COMPOSE_FILES = ("compose.yaml", "compose.yml", "docker-compose.yaml", "docker-compose.yml")
_LEAST_COMPOSE = (2, 24, 4)
"""The first version that knows `!override`."""
_ASK_S = 60.0
_FOLLOWING_BYTES = 1 << 20
"""A larger file that containers may write holds data, and no settings."""
_WARNING = re.compile(r'level=warning msg="(.*)"$', re.MULTILINE)


@dataclass(frozen=True, slots=True)
class PlainProject:
    """A user's `folder`, as a plain Compose runs it. What is empty is left to Compose."""

    engine: ContainerEngine
    folder: Path
    name: str = ""
    files: tuple[str, ...] = ()
    env_files: tuple[str, ...] = ()
    profiles: tuple[str, ...] = ()

    @classmethod
    def of_module(cls, compose: stacks.ComposeSettings, folder: Path) -> PlainProject:
        """Return the project in `folder` as the module with the settings `compose` reads it."""
        engine = ContainerEngine(compose.engine)
        return cls(engine, folder, compose.project, compose.files, compose.env_files, compose.profiles)

    @property
    def options(self) -> list[str]:
        """The options that choose its files and profiles."""
        given = {"--file": self.files, "--env-file": self.env_files, "--profile": self.profiles}
        return [f"{option}={value}" for option, values in given.items() for value in values]

    @property
    def start_command(self) -> str:
        """The line with which a person starts it."""
        name = [] if self.name == self.folder.name else ["-p", self.name]
        words = [self.engine.name, "compose", *name, *self.options, "up", "-d"]
        return f"cd {shlex.quote(str(self.folder))} && {shlex.join(words)}"

    @property
    def has_files(self) -> bool:
        """Whether the folder has its Compose file."""
        return any((self.folder / name).exists() for name in self.files or COMPOSE_FILES)

    def argv(self, *words: str) -> list[str]:
        """Return the command line of Compose that ends in `words`. It must run in the folder."""
        name = [f"--project-name={self.name}"] if self.name else []
        return [*self.engine.compose_argv, *name, *self.options, *words]

    def compose(self, *words: str, timeout_s: float | None = None, stdin: bytes = b"") -> programs.CommandEnd:
        """Run Compose with `words` in the folder, and return what it has written."""
        environment = self.engine.environment | {"PWD": str(self.folder)}
        end = programs.run(self.argv(*words), timeout_s, stdin=stdin, environment=environment, folder=self.folder)
        if end.status:
            raise OSError(compose_failure(end.errors))
        return end

    def read_config(self) -> tuple[dict[str, Any], list[str]]:
        """Return the project's configuration with all files merged and all variables filled in, and the warnings."""
        end = self.compose("config", "--format=json", timeout_s=_ASK_S)
        warnings = [text.replace('\\"', '"') for text in _WARNING.findall(end.errors) if "`version`" not in text]
        return json.loads(end.output.replace("$$", "$")), list(dict.fromkeys(warnings))

    def secret_variables(self, config: Mapping[str, Any]) -> dict[str, str]:
        """Return the variables of which the secrets and configs in the project's `config` are made."""
        declared = [
            config[kind][use["source"]]
            for service in config["services"].values()
            for kind in ("secrets", "configs")
            for use in service.get(kind, ())
        ]
        names = sorted({item["environment"] for item in declared if "environment" in item})
        if not names:
            return {}
        # Compose prints no secret, but it fills the same variables into an extension of one more file.
        asked = json.dumps({"x-values": {name: f"${{{name}?put it into .env}}" for name in names}, "services": {}})
        # `.env` lies beside the first file.
        folder = (self.folder / self.files[0]).parent if self.files else self.folder
        words = (f"--project-directory={folder}", "config", "--format=json")
        asking = replace(self, name=config["name"], files=("-",))
        output = asking.compose(*words, timeout_s=_ASK_S, stdin=asked.encode()).output
        values: dict[str, str] = json.loads(output.replace("$$", "$"))["x-values"]
        return values

    def profiles_by_service(self) -> dict[str, list[str]]:
        """Return the profiles of each service that has some."""
        profiles: dict[str, list[str]] = {}
        usual = replace(self, profiles=("-",))._service_names()
        for profile in self.compose("config", "--profiles", timeout_s=_ASK_S).output.split():
            with suppress(OSError):  # A profile that nobody uses may not work.
                for service in replace(self, profiles=(profile,))._service_names() - usual:
                    profiles.setdefault(service, []).append(profile)
        return profiles

    def _service_names(self) -> set[str]:
        return set(self.compose("config", "--services", timeout_s=_ASK_S).output.split())

    def containers(self, services: Collection[str] | None = None) -> list[Described]:
        """Describe the containers that a person has made for `services`, or for all; also stopped ones."""
        plain = [item for item in self.engine.containers(PROJECT_LABEL, self.name) if not is_farmds(item)]
        return [item for item in plain if service_of(item) and (services is None or service_of(item) in services)]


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
    # A build may lack its number, as conda-forge's does. Then only the first release shows what it cannot do.
    version = re.search(r"Docker Compose version (?:v?(\d+)\.(\d+)\.(\d+))?", end.output)
    if version is None or (version[1] and tuple(map(int, version.groups())) < _LEAST_COMPOSE):
        least = ".".join(map(str, _LEAST_COMPOSE))
        raise OSError(f"`{engine.name} compose` is not Docker Compose {least} or newer")


def node_paths(stack: Stack) -> list[str]:
    """Return the paths outside the project that the containers get, and that this node has. Each node needs them."""
    paths = {os.path.realpath(path) if stack.in_folder(path) is not None else path for path in stack.given_paths()}
    for service in stack.services.values():
        devices = service.get("devices", ())  # Compose before 2.29 prints each as text.
        paths.update(item.partition(":")[0] if isinstance(item, str) else item["source"] for item in devices)
    return sorted(
        path
        for path in paths
        if stack.in_folder(path) is None and os.path.exists(path) and path not in stack.data_binds
    )


def private_names(stack: Stack) -> set[str]:
    """Return the names in the folder of `stack` that belong to no release, because the stack runs without them."""
    folder = Path(stack.folder)
    mounted = (stack.in_folder(path) for path in (*stack.given_paths(), *stack.data_binds))
    read = (*folder.glob("*compose*.y*ml"), *(folder / name for name in stack.read_files))
    compose_files = [path for path in read if path.is_file() and path.is_relative_to(folder)]
    needed = {".env", *(str(name) for name in mounted if name is not None)}
    needed.update(str(path.relative_to(folder)) for path in compose_files)
    # The release is also the folder that a removal gives back. `compose config` merges what `env_file`, `extends` and
    # `include` name, and does not tell those names.
    for path in compose_files:
        words = set(re.findall(r"[\w./-]+", path.read_text(errors="replace")))
        needed.update(os.path.normpath(word) for word in words if os.path.isfile(folder / word))
    # What a link leads to is needed with it, as when `.env` is one.
    real_paths = [(folder / name).resolve() for name in needed]
    needed.update(str(path.relative_to(top)) for path in real_paths if path.is_relative_to(top := folder.resolve()))
    return checkout.left_out(folder, needed=needed)


def write_release(stack: Stack, target: Path, mirrored: Collection[str]) -> None:
    """Make the release of `stack` in the new folder `target`, without the data whose places are `mirrored` already.

    Folders with such data, with uploads or with a share stay as empty ones: a container may need their mount points.
    """
    folder = Path(stack.folder)
    private = private_names(stack)

    def is_data(path: Path) -> bool:
        name = path.relative_to(folder)
        return str(stacks.PROJECT_FOLDER / name) in mirrored or str(name) in stack.uploads

    def is_left_out(path: Path) -> bool:
        return str(path.relative_to(folder)) in private or not _is_released(path, is_data=is_data(path))

    def left_out(above: str, names: Sequence[str]) -> Sequence[str]:
        path = Path(above)
        if path != folder and (is_data(path) or (path.is_mount() and binds.is_share(path))):
            return names
        return [name for name in names if is_left_out(path / name)]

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
        return stat.S_ISDIR(status.st_mode) or (stat.S_ISREG(status.st_mode) and status.st_size <= _FOLLOWING_BYTES)
    return stat.S_IFMT(status.st_mode) in (stat.S_IFREG, stat.S_IFDIR, stat.S_IFLNK)


def files_digest(stack: Stack) -> str:
    """Return a checksum of the project's files that the containers of `stack` get from a release."""
    paths = {Path(path) for path in stack.given_paths() if stack.in_folder(path) is not None}
    for source in map(Path, stack.data_binds if stack.is_mirrored else ()):
        if source.is_relative_to(stack.folder) and source.is_file() and _is_released(source, is_data=True):
            paths.add(source)
    digest = hashlib.sha256()
    moved = {*(stack.data_binds if stack.is_mirrored else ()), *stack.shares}
    moved.update(os.path.join(stack.folder, name) for name in stack.uploads)
    for path in sorted(file for top in paths for file in _files_below(top, moved)):
        status = path.lstat()
        digest.update(os.fsencode(f"{path.relative_to(stack.folder)}\0{status.st_mode} {status.st_uid}\0"))
        if path.is_symlink():
            digest.update(os.fsencode(path.readlink()))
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


def _files_below(top: Path, skipped: Collection[str] = ()) -> Iterator[Path]:
    """Yield the files and links at and below `top`, without those of a repository or of the folders `skipped`."""
    if top.is_file() or top.is_symlink():
        yield top
    for above, folders, files in os.walk(top):
        folders[:] = [
            name for name in folders if name not in checkout.REPOSITORIES and f"{above}/{name}" not in skipped
        ]
        yield from (Path(above, name) for name in files)
        yield from filter(Path.is_symlink, (Path(above, name) for name in folders))
