# SPDX-License-Identifier: Apache-2.0
"""A cluster as a folder: writes one, and works out the cluster's files from one. `apply_folder` puts them in force.

farm.toml                   optional; see `farmd.revisions.portable`
modules/NAME/               a module's files, or only a template.toml
modules/NAME.safe           a package
"""

from __future__ import annotations

import shutil
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from farmd.base.errors import writing
from farmd.base.files.durable import replace_file
from farmd.base.files.user_tree import pinned_folder, staging_folder
from farmd.base.terminal import printable
from farmd.config.farm import reader
from farmd.config.farm.values import FarmConfig
from farmd.config.module import store
from farmd.config.module.extend import affinity_of, extended, with_access_logs, with_affinity
from farmd.config.module.folder import MODULES, check_name, load_any
from farmd.config.module.reader import MODULE_FILE
from farmd.config.module.review import review
from farmd.config.module.source import PACKAGE_SUFFIX, name_of, stage
from farmd.config.module.template import TEMPLATE_FILE, TemplateFile, load_template
from farmd.config.module.values import ModuleConfig
from farmd.config.toml_text import read_text, tables
from farmd.findings.catalogue import cluster_folder
from farmd.findings.catalogue.revisions import OTHER_EDITS
from farmd.findings.finding import Finding
from farmd.model.answers import PlanData
from farmd.model.module_options import ReadyOptions
from farmd.operations.change import patient_client
from farmd.operations.clients import Clients
from farmd.revisions import folder as cluster_files
from farmd.revisions import portable
from farmd.revisions.files import FARM_TOML, ClusterFiles, with_own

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


def export(now: InForce, folder: Path, *, replaces: bool) -> list[str]:
    """Write the cluster's settings and modules, `now`, into `folder`, and return the modules' names.

    An earlier export there is replaced only with `replaces`; otherwise FarmError is raised. Only the caller can read
    the files, as on a node. A revision does not know which of them hold secrets.
    """
    if folder.resolve() == now.config.path.resolve().parent:
        raise cluster_folder.EXPORT_INTO_CONFIGURATION.error(folder=folder)
    if not replaces and any((folder / name).exists() for name in (FARM_TOML, MODULES)):
        raise cluster_folder.EXPORT_OVERWRITES.error(folder=folder)
    with (
        writing(folder, "Name a folder that you may write to"),
        pinned_folder(folder, make=True) as top,
        pinned_folder(folder / MODULES, make=True) as modules,
        # All is written before anything is replaced, so that a full disk leaves the folder as it was.
        staging_folder(folder / MODULES) as staging,
    ):
        cluster_files.write_modules(now.files.modules, staging, 0o700)
        replace_file(top / FARM_TOML, portable.for_folder(now.files.farm_toml).encode())
        for old in _modules_in(modules):  # Other files there, such as a README, stay.
            old.rename(staging / f"old-{old.name}")
        for new in _modules_in(staging / MODULES):
            new.rename(modules / new.name)
    return [module.name for module in now.config.modules]


@dataclass(slots=True)
class StagedFolder:
    """The files that a folder asks for, checked, beside a farm.toml of their own."""

    config: FarmConfig
    files: ClusterFiles
    lacking: list[str]
    """The cluster's modules that the folder does not have."""
    later: list[str]
    """Templates that can be planned only when the rest is in force."""
    remarks: list[str] = field(default_factory=list)


def stage_folder(folder: Path, now: InForce, staging: Path, plan: PlanModule, *, prunes: bool) -> StagedFolder:
    """Build in the empty folder `staging` the cluster's next files, from those in force (`now`) and those in `folder`.

    Return them checked. `plan` turns a template into a module. With `prunes`, modules that `folder` lacks are left out.
    Raises FarmError, which names the place in `folder`.
    """
    if not ((folder / FARM_TOML).exists() or (folder / MODULES).is_dir()):
        raise cluster_folder.NOT_A_CLUSTER_FOLDER.error(folder=folder)
    remarks: list[str] = []

    def warn(finding: Finding) -> None:
        """Add `finding` and its remedy to the remarks."""
        remarks.append(printable(f"{finding.text}. {finding.remedy}."))

    text = now.files.farm_toml
    if (folder / FARM_TOML).exists():
        written = read_text(folder / FARM_TOML)
        tables(written, folder / FARM_TOML)  # It names an error with its place.
        text = portable.for_cluster(written, text)
    (staging / FARM_TOML).write_text(with_own(text, read_text(now.config.path)))
    cluster_files.write_modules(now.files.modules, staging)
    sources = _module_sources(folder / MODULES)
    existing = {module.name: module for module in now.config.modules}
    lacking = sorted(existing.keys() - sources.keys())
    for name in lacking if prunes else ():
        shutil.rmtree(staging / MODULES / name)
    later, has_new_mirror = [], False
    for name, source in sources.items():
        target = staging / MODULES / name
        if not (source / TEMPLATE_FILE).exists():
            shutil.rmtree(target, ignore_errors=True)
            with store.named_as(source, target):
                stage(source, target, {}, warn)
            continue
        template = _template_in(source)
        is_new_mirror = bool(template.nodes) and name not in existing
        # A plan looks at the modules in force: for a free port, and for the application behind a proxy.
        behind = template.to.partition(":")[0]
        if (is_new_mirror and has_new_mirror) or (behind in sources and behind not in existing):
            later.append(name)
            continue
        has_new_mirror |= is_new_mirror
        remarks += _write_planned(template, source, target, existing.get(name), plan)
    with store.named_as(folder, staging):
        config = reader.load(staging / FARM_TOML)
        files = ClusterFiles(text, now.files.keys, dict(cluster_files.modules_in(staging / MODULES)))
        for name in changed_modules(now.files, files):
            if name in sources:
                review(staging / MODULES / name, warn)
                store.check_beside_others(config, staging / MODULES / name)
    return StagedFolder(config, files, lacking, later, remarks)


def changed_modules(old: ClusterFiles, new: ClusterFiles) -> list[str]:
    """Return the names of the modules that are added, changed or removed."""
    return sorted({path.partition("/")[0] for path, _ in old.modules.items() ^ new.modules.items()})


def _modules_in(modules: Path) -> list[Path]:
    """Return the sorted paths of the module folders and SafeKit packages in the folder `modules`."""
    return [path for path in sorted(modules.glob("[!.]*")) if path.is_dir() or path.suffix == PACKAGE_SUFFIX]


def _module_sources(modules: Path) -> dict[str, Path]:
    """Map each module's name to its folder or package in `modules`. Raises FarmError for an invalid name."""
    sources = {}
    for path in _modules_in(modules):
        check_name(name := name_of(path))
        sources[name] = path
    return sources


def _template_in(source: Path) -> TemplateFile:
    """Load the `template.toml` in the module folder `source`. Raises FarmError if other files lie beside it."""
    if any(path.name != TEMPLATE_FILE for path in source.glob("[!.]*")):
        raise cluster_folder.FOLDER_MODULE_TWICE.error(folder=source)
    return load_template(source / TEMPLATE_FILE)


def _write_planned(
    template: TemplateFile, source: Path, target: Path, existing: ModuleConfig | None, plan: PlanModule
) -> list[str]:
    """Have `plan` make a module from `template`, write its module.toml into `target`, and return the plan's notes.

    `source` is the template's folder. An `existing` module only gets the settings that it lacks, and an existing mirror
    module stays as it is. No notes are returned for a mirror, or if nothing changes. Raises FarmError if `template`
    contradicts `existing`.
    """
    if existing is not None and (key := _differing_key(template, existing)):
        raise cluster_folder.TEMPLATE_DIFFERS.error(file=source / TEMPLATE_FILE, module=existing.name, key=key)
    if existing is not None and existing.pair:
        return []  # A plan assumes a new mirror.
    planned = plan(template.nodes[0] if template.nodes else None, template.template or source.name, template.options)
    text, before = planned["text"], ""
    if existing is not None:
        before = read_text(target / MODULE_FILE)
        text = extended(before, with_affinity(text, affinity_of(load_any(target))), target / MODULE_FILE)
    text = with_affinity(with_access_logs(text, template.access_log), template.affinity)
    target.mkdir(exist_ok=True)
    (target / MODULE_FILE).write_text(text)
    return [] if text == before or template.nodes else planned["notes"]


def _differing_key(template: TemplateFile, module: ModuleConfig) -> str:
    """Return the key in which `template` contradicts the existing `module`: vip, nodes or directories; else ""."""
    if template.vip not in module.vips:
        return "vip"
    pair = module.pair
    if set(template.nodes) != set(pair.nodes if pair else ()):
        return "nodes"
    return "directories" if pair and not set(template.directories) <= set(pair.directories) else ""
