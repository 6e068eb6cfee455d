# SPDX-License-Identifier: Apache-2.0
"""Puts modules beside `farm.toml` and takes them away; earlier versions are kept."""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path

from farmd.base.errors import ConfigError, FarmError, writing
from farmd.base.files.durable import exchange, replace_file, sync_folder, sync_tree
from farmd.base.findings.catalogue.files import (
    DATA_DIRECTORY_MISSING,
    MODULE_NAMES_NO_NODE,
    NO_EARLIER_VERSION,
    NO_MODULE_IN_FOLDER,
    UNIT_OF_OTHER_MODULE,
)
from farmd.base.findings.finding import reworded
from farmd.config.edit import Set, edit
from farmd.config.farm import reader
from farmd.config.farm.values import FarmConfig
from farmd.config.module.folder import MODULES, check_name, load_any, load_modules, without_replaced_rules
from farmd.config.module.pair import refuse_fixed_changes
from farmd.config.module.reader import MODULE_FILE
from farmd.config.module.review import Warn, review
from farmd.config.module.source import PACKAGE_SUFFIX as PACKAGE_SUFFIX
from farmd.config.module.source import name_of, original_path, stage
from farmd.config.module.values import MIRROR_PORT
from farmd.config.safekit.document import PORT_MACRO
from farmd.config.safekit.package import is_package, read_macros, write_macros
from farmd.config.toml_text import read_text, tables

KEPT = 3
"""How many earlier versions of a module are kept."""
_OLD, _REFUSED = ".earlier", "refused"
_REFUSALS = ("refused", "config", "kernel", "bad-request", "not-permitted")
"""Codes of errors after which no server has the change. After others one may have it."""


def add(
    farm_toml: Path, source: Path, macros: Mapping[str, str] | None = None, name: str = "", warn: Warn = lambda _: None
) -> str:
    """Validate the module in `source`, copy it into the modules folder beside `farm_toml`, and return its name.

    The name is that of the source, unless `name` is given. An existing module of that name is replaced, and kept as an
    earlier version. `macros` are the settings of a SafeKit package, and `warn` gets the warnings. Raises ConfigError,
    and changes nothing, if the cluster is not valid with the module; FarmError if the folder cannot be written.
    """
    name = name or name_of(source)
    folder = farm_toml.absolute().parent / MODULES
    with prepared(farm_toml, source, macros or {}, name, warn) as staged:
        sync_tree(staged)
        if (folder / name).is_dir():
            exchange(staged, folder / name)  # At no moment is the module missing.
            try:
                _put_aside(folder, name, staged)
            except OSError:
                exchange(staged, folder / name)
                raise
        else:
            os.rename(staged, folder / name)
        sync_folder(folder)
    return name


@contextmanager
def prepared(
    farm_toml: Path, source: Path, macros: Mapping[str, str], name: str, warn: Warn = lambda _: None
) -> Iterator[Path]:
    """Copy the module in `source` into a temporary folder `name` beside `farm_toml`, validate it, and yield that
    folder.

    `macros` are the settings of a SafeKit package, and `warn` gets the warnings. A mirror gets a free port. Raises
    ConfigError if the module is invalid or does not fit the cluster, and FarmError if it cannot be written.
    """
    check_name(name)
    folder = farm_toml.absolute().parent / MODULES
    with writing(folder, "Run farmctl as root"):
        folder.mkdir(mode=0o755, exist_ok=True)
        with tempfile.TemporaryDirectory(prefix=".new-", dir=folder) as staging:
            staged = Path(staging) / name
            with named_as(source, staged):
                stage(source, staged, macros, warn)
                review(staged, warn)
                fit_into_cluster(farm_toml, staged, macros)
            yield staged


@contextmanager
def checked(
    farm_toml: Path, source: Path, macros: Mapping[str, str], name: str, warn: Warn = lambda _: None
) -> Iterator[Path]:
    """Do what `prepared` does, but write nothing beside `farm_toml`."""
    check_name(name)
    with copied(source, macros, warn, name) as staged:
        with named_as(source, staged):
            review(staged, warn)
            fit_into_cluster(farm_toml, staged, macros)
        yield staged


@contextmanager
def copied(source: Path, macros: Mapping[str, str], warn: Warn, name: str = "") -> Iterator[Path]:
    """Copy the module in `source` into a temporary folder, converted but not validated, and yield that folder.

    The folder is called `name`, by default like the source. `macros` are the settings of a SafeKit package, and `warn`
    gets the warnings. Raises FarmError.
    """
    with writing(tempfile.gettempdir(), "See `df`"), tempfile.TemporaryDirectory(prefix="farmctl-") as folder:
        staged = Path(folder) / (name or name_of(source).strip(".") or "module")
        with named_as(source, staged):
            stage(source, staged, macros, warn)
            yield staged


def fit_into_cluster(farm_toml: Path, staged: Path, macros: Mapping[str, str]) -> None:
    """Give a mirror module in `staged` a free port, and check that the module fits the cluster of `farm_toml`.

    The port stays if the module's file or the package's `macros` name one. Raises ConfigError, BadRequest or Refused if
    the module does not fit.
    """
    _assign_mirror_port(staged, farm_toml, is_given=PORT_MACRO in macros)
    config = reader.load_with(farm_toml, staged)
    check_beside_others(config, staged)
    _check_data(config, staged.name, farm_toml.absolute().parent / MODULES / staged.name)


def check_beside_others(config: FarmConfig, staged: Path) -> None:
    """Raise FarmError if the new or changed module in `staged` has another module's unit, or names an unknown node."""
    _check_units(config, staged.name)
    nodes = [node.name for node in config.nodes]
    if unknown := load_any(staged).named_nodes.difference(nodes):  # Only here: a node may be removed later.
        raise MODULE_NAMES_NO_NODE.error(module=staged.name, name=min(unknown), names=nodes)


@contextmanager
def undone_if_refused(farm_toml: Path, name: str) -> Iterator[None]:
    """Restore the previous files of the module `name` if farmd refuses the change that the `with` block makes.

    Otherwise every later change would include the refused files, and be refused too. The refused files are kept
    beside the module's earlier versions.
    """
    folder = farm_toml.absolute().parent / MODULES
    current, refused = folder / name, folder / _OLD / name / _REFUSED
    before = current.stat().st_ino if current.exists() else 0
    try:
        yield
    except FarmError as error:
        after = current.stat().st_ino if current.exists() else 0
        if error.code not in _REFUSALS or after == before:
            raise
        with writing(folder, "Run farmctl as root"):
            refused.parent.mkdir(parents=True, exist_ok=True)
            if after:
                shutil.rmtree(refused, ignore_errors=True)
                os.rename(current, refused)
            if before:
                os.rename(previous_version(farm_toml, name), current)
            sync_folder(folder)
        kept = f"; what was refused is in {refused}" if after else ""
        result = "is as it was before" if before else "is not added"
        step = f"{error.next_step.rstrip('.')}. Module {name} {result}{kept}"
        raise reworded(error, next_step=step) from error


@contextmanager
def dropping_replaced_rules(farm_toml: Path, name: str) -> Iterator[bool]:
    """Remove from `farm_toml` the rules that the mirror module `name` had replaced, and yield whether there were any.

    The rules are restored if farmd refuses the change that the `with` block makes.
    """
    old = new = ""
    with suppress(ConfigError):  # The module may be removed because its files have an error.
        text = read_text(farm_toml)
        old, new = text, without_replaced_rules(text, reader.load(farm_toml).modules, name)

    def rewrite(before: str, after: str) -> None:
        """Replace the content of farm.toml by `after`, if it still is `before`."""
        if before != after and read_text(farm_toml) == before:  # Another revision may have come meanwhile.
            with writing(farm_toml, "Run farmctl as root"):
                replace_file(farm_toml, after.encode())

    rewrite(old, new)
    try:
        yield new != old
    except FarmError as error:
        if error.code in _REFUSALS:
            rewrite(new, old)
        raise


def _assign_mirror_port(staged: Path, farm_toml: Path, *, is_given: bool) -> None:
    """Write a port that no other module of `farm_toml` has into the files of the mirror module in `staged`.

    Does nothing if it is no mirror, or if its module.toml or a person (`is_given`) names a port.
    """
    pair, is_safekit = load_any(staged).pair, is_package(staged)
    if pair is None or is_given or (not is_safekit and "mirror_port" in tables(read_text(staged / MODULE_FILE))):
        return
    macros = read_macros(staged) if is_safekit else {}
    pairs = {module.name: module.pair for module in load_modules(farm_toml) if module.pair}
    current_port = pairs.pop(staged.name, pair).port
    first, taken = (
        pair.port if PORT_MACRO in macros else current_port,
        {other_pair.port for other_pair in pairs.values()},
    )
    if not is_safekit and (farm_toml.absolute().parent / MODULES / staged.name).is_dir():
        taken.discard(current_port)  # A module on two other nodes may share it.
    port = next(port for port in (first, *range(MIRROR_PORT, 65536)) if port not in taken)
    if port != pair.port and is_safekit:
        write_macros(staged, macros | {PORT_MACRO: str(port)})
    elif port != pair.port:
        text = edit(read_text(staged / MODULE_FILE), Set(("mirror_port",), port), file=MODULE_FILE)
        (staged / MODULE_FILE).write_text(text)


def _check_units(config: FarmConfig, name: str) -> None:
    """Raise FarmError if the module `name` has a unit that another module runs on the same nodes.

    Each would stop and restart that unit for both.

    A farm that has such modules already still starts.
    """
    module, *others = sorted(config.modules, key=lambda candidate: candidate.name != name)
    for other in others:
        apart = module.pair and other.pair and not set(module.pair.nodes) & set(other.pair.nodes)
        shared = {unit.removesuffix(".service") for unit in module.services} & {
            unit.removesuffix(".service") for unit in other.services
        }
        if shared and not apart:
            raise UNIT_OF_OTHER_MODULE.error(module=name, unit=min(shared), other=other.name)


def _check_data(config: FarmConfig, name: str, current: Path) -> None:
    """Raise FarmError if the mirror module `name` changes a fixed setting, or this node lacks one of its directories.

    `current` is the folder of the module's present version. A mistyped directory would be created and replicated, and
    the real data would not.
    """
    pair = next(module.pair for module in config.modules if module.name == name)
    with suppress(ConfigError):  # What is wrong with the current version may be fixed just now.
        refuse_fixed_changes(name, load_any(current).pair, pair)
    if pair is None or config.me.name not in pair.nodes:
        return
    for path in pair.directories:
        if not Path(path).is_dir():
            raise DATA_DIRECTORY_MISSING.error(module=name, path=path, me=config.me.name)


@contextmanager
def named_as(source: Path, staged: Path) -> Iterator[None]:
    """Within the `with` block, make each ConfigError about the copy `staged` name the user's own files in `source`."""

    def original_name(file: Path) -> str:
        """Return the user's own path for `file` if it lies in the staged copy; else `file` itself."""
        return str(original_path(source, str(file.relative_to(staged))) if file.is_relative_to(staged) else file)

    try:
        yield
    except ConfigError as error:
        renamed = ConfigError(
            tuple(replace(problem, file=original_name(Path(problem.file))) for problem in error.problems)
        )
        renamed.finding, renamed.values = error.finding, error.values
        raise renamed from None


def remove(farm_toml: Path, name: str) -> Path:
    """Move the module `name` out of the configuration, and return the folder that keeps its files. Raises NotFound."""
    folder = farm_toml.absolute().parent / MODULES
    kept = archive_module(folder, name)
    if kept is None:
        raise NO_MODULE_IN_FOLDER.error(module=name, folder=folder)
    sync_folder(folder)
    return kept


def previous_version(farm_toml: Path, name: str) -> Path:
    """Return the folder with the files that the module `name` had before its last change. Raises NotFound."""
    old = farm_toml.absolute().parent / MODULES / _OLD / name
    versions = sorted((version for version in old.glob("*") if version.name.isdigit()), key=lambda path: int(path.name))
    if not versions:
        raise NO_EARLIER_VERSION.error(module=name)
    return versions[-1]


def was_mirrored(farm_toml: Path, directories: Sequence[str]) -> bool:
    """Return whether a kept earlier version of any module mirrored a directory that overlaps one of `directories`."""
    mirrored: list[Path] = []
    for version in (farm_toml.absolute().parent / MODULES / _OLD).glob("*/[0-9]*"):
        with suppress(FarmError):  # A version with an error was never in force.
            if pair := load_any(version).pair:
                mirrored += map(Path, pair.directories)
    return any(old.is_relative_to(new) or old in Path(new).parents for old in mirrored for new in directories)


def archive_module(folder: Path, name: str) -> Path | None:
    """Move the module `name` from the modules `folder` to its earlier versions, and return its new path.

    Returns None if there is no such module. Only the newest `KEPT` versions stay.
    """
    current = folder / name
    return _put_aside(folder, name, current) if current.is_dir() else None


def _put_aside(folder: Path, name: str, version: Path) -> Path:
    """Move the folder `version` to the earlier versions of the module `name` in `folder`, and return its new path.

    Deletes all but the newest `KEPT` versions.
    """
    old = folder / _OLD / name
    old.mkdir(parents=True, exist_ok=True)
    versions = sorted(int(entry.name) for entry in old.iterdir() if entry.name.isdigit())
    for number in versions[: -KEPT + 1]:
        shutil.rmtree(old / str(number))
    kept = old / str(versions[-1] + 1 if versions else 1)
    os.rename(version, kept)
    return kept
