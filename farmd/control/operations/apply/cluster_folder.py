# SPDX-License-Identifier: Apache-2.0
"""A cluster as a folder: writes one, and works out the cluster's files from one. `apply_folder` puts them in force.

farm.toml                   optional; see `farmd.control.revisions.portable`
modules/NAME/               a module's files, or only a template.toml
modules/NAME.safe           a package
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, replace
from itertools import count
from pathlib import Path

from farmd.base.errors import reason, writing
from farmd.base.files.durable import replace_file
from farmd.base.files.user_tree import pinned_folder, replace_entries, staging_folder
from farmd.base.findings.catalogue import cluster_folder
from farmd.base.findings.catalogue.revisions import OTHER_EDITS
from farmd.base.findings.catalogue.spares import FOLDER_NAMES_OTHER_NODES
from farmd.base.findings.finding import Finding
from farmd.base.terminal import printable
from farmd.config.edit import Set, edit
from farmd.config.farm import reader
from farmd.config.farm.values import FarmConfig
from farmd.config.module import store
from farmd.config.module.declared_data import with_declared_data
from farmd.config.module.extend import (
    affinity_of,
    extended,
    with_access_logs,
    with_affinity,
    with_data_settings,
    with_uploads,
)
from farmd.config.module.folder import MODULES, check_name, load_any, load_modules
from farmd.config.module.moved_standby import with_present_nodes
from farmd.config.module.reach import with_allow_from
from farmd.config.module.reader import MODULE_FILE
from farmd.config.module.review import review
from farmd.config.module.source import PACKAGE_SUFFIX, name_of, stage
from farmd.config.module.template import TEMPLATE_FILE, TemplateFile, load_template, written_backup
from farmd.config.module.values import ModuleConfig
from farmd.config.toml_text import read_text, tables
from farmd.control.operations.change import patient_client
from farmd.control.operations.clients import Clients
from farmd.control.revisions import folder as cluster_files
from farmd.control.revisions import portable
from farmd.control.revisions.files import FARM_TOML, ClusterFiles, with_own
from farmd.control.revisions.timer_zones import with_timer_zones
from farmd.model.answers import PlanData
from farmd.model.module_options import ReadyOptions

PlanModule = Callable[[str | None, str, ReadyOptions], PlanData]
"""Has a node, or this one, plan a template."""


@dataclass(frozen=True, slots=True)
class InForce:
    """The cluster's configuration files that are in force now, with their revision."""

    revision: int
    config: FarmConfig
    files: ClusterFiles

    @classmethod
    def read(cls, cluster: Clients, farm_toml: Path) -> InForce:
        """Read this node's configuration files. Raises Refused if they have an edit that nobody has applied."""
        now = patient_client(cluster).compare_configuration().data
        if now["files"]:
            raise OTHER_EDITS.error(files=now["files"])
        config = reader.load(farm_toml)
        return cls(now["revision"], config, cluster_files.read(config))


def export(now: InForce, folder: Path, *, replaces: bool) -> Path | None:
    """Write the cluster's settings and modules, `now`, into `folder`. Raises FarmError.

    Settings and modules that are there already need `replaces`. Those that differ are never deleted: they move to a
    new folder below `folder`, which is returned. Only the caller can read the files, which may hold secrets.
    """
    if folder.resolve() == now.config.path.resolve().parent:
        raise cluster_folder.EXPORT_INTO_CONFIGURATION.error(folder=folder)
    if not replaces and any((folder / name).exists() for name in (FARM_TOML, MODULES)):
        raise cluster_folder.EXPORT_OVERWRITES.error(folder=folder)
    with (
        writing(folder, "Name a folder that you may write to"),
        pinned_folder(folder / MODULES, make=True),
        # All is written before anything is replaced, so that a full disk leaves the folder as it was.
        staging_folder(folder) as staging,
    ):
        cluster_files.write_modules(now.files.modules, staging, 0o700)
        replace_file(staging / FARM_TOML, portable.for_folder(now.files.farm_toml).encode(), mode=0o600)
        modules = {*_module_sources(folder / MODULES).values(), *(staging / MODULES).iterdir()}
        return replace_entries(folder, staging, {Path(FARM_TOML), *(Path(MODULES, path.name) for path in modules)})


@dataclass(slots=True)
class StagedFolder:
    """The files that a folder asks for, checked, beside a farm.toml of their own."""

    config: FarmConfig
    files: ClusterFiles
    written_farm_toml: str | None
    """The folder's own farm.toml, if it has one."""
    lacking: list[str]
    """The cluster's modules that the folder does not have."""
    unproven_proxies: list[ReadyOptions]
    """The options of the proxies whose application is new, too."""
    remarks: list[str]


def stage_folder(folder: Path, now: InForce, staging: Path, plan: PlanModule, *, prunes: bool) -> StagedFolder:
    """Build in the empty folder `staging` the cluster's next files, from those in force (`now`) and those in `folder`.

    Return them checked. `plan` turns a template into a module. With `prunes`, modules that `folder` lacks are left out.
    Raises FarmError, which names the place in `folder`.
    """
    if not (os.path.lexists(folder / FARM_TOML) or os.path.lexists(folder / MODULES)):
        raise cluster_folder.NOT_A_CLUSTER_FOLDER.error(folder=folder)
    remarks: list[str] = []

    def warn(finding: Finding) -> None:
        remarks.append(printable(f"{finding.text}. {finding.remedy}."))

    text, written = now.files.farm_toml, None
    if os.path.lexists(folder / FARM_TOML):
        written = read_text(folder / FARM_TOML)
        tables(written, folder / FARM_TOML)  # It names an error with its place.
        text = portable.for_cluster(written, text)
    (staging / FARM_TOML).write_text(with_own(text, read_text(now.config.path)))
    cluster_files.write_modules(now.files.modules, staging)
    existing = {module.name: module for module in now.config.modules}
    sources = _module_sources(folder / MODULES, existing)
    lacking = sorted(existing.keys() - sources.keys())
    for name in lacking if prunes else ():
        shutil.rmtree(staging / MODULES / name)
    unproven_proxies, new_mirrors = [], []
    for name, source in sources.items():
        check_name(name)
        target = staging / MODULES / name
        if not os.path.lexists(source / TEMPLATE_FILE):
            shutil.rmtree(target, ignore_errors=True)
            with store.named_as(source, target):
                stage(source, target, {}, warn)
            _keep_present_nodes(target / MODULE_FILE, now.files, warn)
            continue
        template = _template_in(source)
        if (pair := existing[name].pair if name in existing else None) and template.nodes:
            _warn_of_other_nodes(name, template.nodes, pair.nodes, warn)
        options = template.options
        if (behind := template.to.partition(":")[0]) in sources and behind not in existing:
            unproven_proxies.append(options)
            options = replace(options, to_is_new=True)
        new_mirrors += [target] if template.nodes and name not in existing else []
        remarks += _write_planned(template, options, source, target, existing.get(name), plan)
    with store.named_as(folder, staging):
        for target in reversed(new_mirrors):  # Their plans know only the ports of the modules in force.
            _move_to_free_port(target, [*existing.values(), *load_modules(staging / FARM_TOML)])
        config = reader.load(staging / FARM_TOML)
        files = ClusterFiles(text, now.files.keys, dict(cluster_files.modules_in(staging / MODULES)))
        files = with_timer_zones(files, now.files)
        for name in sorted(sources.keys() & changed_modules(now.files, files)):
            review(staging / MODULES / name, warn)
            store.check_beside_others(config, staging / MODULES / name)
    return StagedFolder(config, files, written, lacking, unproven_proxies, remarks)


def _keep_present_nodes(staged: Path, files: ClusterFiles, warn: Callable[[Finding], None]) -> None:
    """Give the `staged` module.toml of a mirror the nodes that it has in the `files` in force."""
    name = staged.parent.name
    if (stored := files.modules.get(f"{name}/{MODULE_FILE}")) is None or not staged.is_file():
        return
    text = read_text(staged)
    if (kept := with_present_nodes(text, stored.data.decode(errors="replace"))) != text:
        staged.write_text(kept)
        _warn_of_other_nodes(name, tables(text)["nodes"], tables(kept)["nodes"], warn)


def _warn_of_other_nodes(
    module: str, named: Sequence[str], present: Sequence[str], warn: Callable[[Finding], None]
) -> None:
    if set(named) != set(present):
        warn(FOLDER_NAMES_OTHER_NODES(module=module, named=named, present=present))


def changed_modules(old: ClusterFiles, new: ClusterFiles) -> list[str]:
    """Return the names of the modules that are added, changed or removed."""
    return sorted({path.partition("/")[0] for path, _ in old.modules.items() ^ new.modules.items()})


def _module_sources(modules: Path, expected: Collection[str] = ()) -> dict[str, Path]:
    """Map each module's name to its folder or package in the folder `modules`. Other files, such as a README, are none.

    An entry that may be a module must never count as absent. So this raises FarmError if `modules` cannot be listed, a
    name occurs twice, or an entry named like one of the `expected` modules is neither a folder nor a package.
    """
    try:
        paths = sorted(modules.iterdir()) if os.path.lexists(modules) else []
    except OSError as error:
        raise cluster_folder.FOLDER_ENTRY_UNREAD.error(path=modules, cause=reason(error)) from error
    sources: dict[str, Path] = {}
    for path in (path for path in paths if not path.name.startswith(".")):
        is_other_file = os.path.isfile(path) and path.suffix.lower() != PACKAGE_SUFFIX  # A broken link is not.
        if not is_other_file and (other := sources.setdefault(name_of(path), path)) != path:
            raise cluster_folder.FOLDER_NAME_TWICE.error(folder=path, other=other.name)
    for path in paths:
        if (name := path.name.partition(".")[0]) in expected and name not in sources:
            raise cluster_folder.FOLDER_ENTRY_UNREAD.error(
                path=path, cause="it is neither a folder nor a .safe package"
            )
    return sources


def _move_to_free_port(target: Path, modules: Sequence[ModuleConfig]) -> None:
    """Give the planned mirror module in the folder `target` the next port, if another of `modules` has its own."""
    ports = {module.name: module.pair.port for module in modules if module.pair}
    if (planned := ports.pop(target.name)) in ports.values():
        port = next(port for port in count(planned) if port not in ports.values())
        (target / MODULE_FILE).write_text(edit(read_text(target / MODULE_FILE), Set(("mirror_port",), port)))


def _template_in(source: Path) -> TemplateFile:
    """Load the `template.toml` in the module folder `source`. Raises FarmError if other files lie beside it."""
    if any(path.name != TEMPLATE_FILE for path in source.glob("[!.]*")):
        raise cluster_folder.FOLDER_MODULE_TWICE.error(folder=source)
    return load_template(source / TEMPLATE_FILE)


def _write_planned(
    template: TemplateFile,
    options: ReadyOptions,
    source: Path,
    target: Path,
    existing: ModuleConfig | None,
    plan: PlanModule,
) -> list[str]:
    """Have `plan` make a module from `template` and `options`, write it into `target`, and return the plan's notes.

    `source` is the template's folder. An `existing` module only gets the settings that it lacks, and an existing mirror
    module only its `allow_from`, `ack`, `disposable` and `[backup]`. No notes are returned for a mirror, or if nothing
    changes. Raises FarmError if `template` contradicts `existing`.
    """
    if existing is not None and (key := _differing_key(template, existing)):
        raise cluster_folder.TEMPLATE_DIFFERS.error(file=source / TEMPLATE_FILE, module=existing.name, key=key)
    data_settings = source.name, template.ack, written_backup(source / TEMPLATE_FILE)
    if existing is not None and existing.pair:  # A plan assumes a new mirror.
        if template.ack or template.backup or template.disposable or options.allow_from:
            text = with_declared_data(read_text(target / MODULE_FILE), template.disposable, ())
            text = with_allow_from(text, options.allow_from)
            (target / MODULE_FILE).write_text(with_data_settings(text, *data_settings))
        return []
    planned = plan(template.nodes[0] if template.nodes else None, template.template or source.name, options)
    text, before = planned["text"], ""
    if existing is not None:
        before = read_text(target / MODULE_FILE)
        text = extended(before, with_affinity(text, affinity_of(load_any(target))), target / MODULE_FILE)
    text = with_affinity(with_access_logs(text, template.access_log), template.affinity)
    text = with_declared_data(with_uploads(text, template.uploads), template.disposable, template.replicated)
    text = with_allow_from(text, options.allow_from)
    target.mkdir(exist_ok=True)
    (target / MODULE_FILE).write_text(text := with_data_settings(text, *data_settings))
    return [] if text == before or template.nodes else planned["notes"]


def _differing_key(template: TemplateFile, module: ModuleConfig) -> str:
    """Return the key in which `template` contradicts the existing `module`: vip, nodes or directories; else ""."""
    if template.vip not in module.vips:
        return "vip"
    pair = module.pair
    if bool(template.nodes) != bool(pair):  # They name only where a mirror begins: its standby may move by itself.
        return "nodes"
    return "directories" if pair and not set(template.directories) <= set(pair.directories) else ""
