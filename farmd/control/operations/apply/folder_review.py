# SPDX-License-Identifier: Apache-2.0
"""The part of `farmctl apply DIR` that needs the person: reads the folder, and has all of it checked."""

from __future__ import annotations

import tempfile
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TypeVar

from farmd.base.envelope import envelope
from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.cluster_folder import (
    FIRST_DIRECTORY_MISSING,
    FIRST_PRIMARY_LOSES_DATA,
    FOLDER_NOT_UNDONE,
)
from farmd.base.findings.catalogue.restoring import NOTHING_TO_RESTORE, RESTORE_NOT_CONFIRMABLE
from farmd.base.net.codec import to_json
from farmd.base.phrases import listed
from farmd.config.module.cluster_backup import with_built_in_backups
from farmd.config.module.declared_data import is_disposable
from farmd.config.module.values import ModuleConfig, PairConfig
from farmd.control.operations import follower
from farmd.control.operations.apply import apply_folder
from farmd.control.operations.apply.apply_folder import FolderOrder, despite_restarts
from farmd.control.operations.apply.cluster_folder import InForce, StagedFolder, changed_modules, stage_folder
from farmd.control.operations.change import patient_client
from farmd.control.operations.clients import Clients
from farmd.control.operations.operator import Operator, plan_with_open_port
from farmd.control.operations.progress import Progress, Steps, warnings_of
from farmd.control.operations.restore import rebuild
from farmd.control.operations.restore.module import RestoreOrder
from farmd.control.revisions.files import FARM_TOML
from farmd.model.answers import PlanData
from farmd.model.module_options import ReadyOptions
from farmd.model.plans import ChangePlan

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class FolderRequest:
    """A person's request to apply a cluster folder. `accept` is for the first publication."""

    cluster: Clients
    operator: Operator
    folder: Path
    is_dry_run: bool = False
    prunes: bool = False
    accept: tuple[str, ...] = ()
    confirm_s: int = 0
    alone: bool = False
    restores: bool = False
    saved: rebuild.SavedData | None = None

    def run(self, farm_toml: Path) -> Steps[ChangePlan | None]:
        """Check the folder on all nodes, show the difference, begin its operation, and follow that.

        `farm_toml` is the path of this node's file. A dry run ends after the difference, and returns the plan.
        """
        now = apply_folder.read_in_force(self.cluster, farm_toml)
        with tempfile.TemporaryDirectory(prefix="farmctl-") as staging:
            staged = stage_folder(self.folder, now, Path(staging), self._plan, prunes=self.prunes)
            if self.saved:
                modules = with_built_in_backups(staged.config.modules, self.saved.mirrors)
                staged.config = replace(staged.config, modules=modules)
            order = self._order(now, staged)
            order, unconfirmed = (yield from self._with_restores(now, staged, order)) if self.restores else (order, [])
            if self.saved:  # Its folders are restored on the first node, whichever node a second run is begun on.
                firsts = (*order.restores, *self.saved.folders)
                restores = tuple(replace(first, job=replace(first.job, may_be_empty=True)) for first in firsts)
                order = replace(order, restores=restores, publisher=staged.config.nodes[0].name)
            notes = [f"{name} goes back to its newest backup, and its data are set aside" for name in unconfirmed]
            if difference := "\n\n".join(filter(None, [self._check(now, staged, order), *notes])):
                yield from warnings_of("files", staged.remarks)
                yield Progress("difference", difference, kind="result")
            order = replace(order, later_restores=tuple(unconfirmed))
            plan = apply_folder.plan_folder(self.cluster, now, order) if self.is_dry_run else None
            for name in () if self.is_dry_run else order.changes:
                self.operator.offer_module_ports(staged.config.path, name)
        revision, text = now.revision, "the folder is in force" if difference else "nothing to change"
        if self.is_dry_run:
            text = "this is what would change" if difference else "nothing would change"
        elif difference:
            for step in follower.start(
                self.cluster, "apply", apply_folder.spool(order, farm_toml, now.config.state_dir)
            ):
                revision = step.values.get("revision", revision)
                if step.step == "in-force" and self.confirm_s:
                    text = step.text  # It says how long is left.
                elif step.step != "in-force" and not step.outcome:
                    yield step
        for name in () if self.is_dry_run else unconfirmed:
            restore = follower.start(self.cluster, "restore", RestoreOrder(name, farm_toml.absolute()))
            yield from map(apply_folder.as_progress, restore)
        if kept := [] if self.prunes else staged.lacking:
            remark = f"the folder lacks {listed(kept)}, which the cluster keeps. To remove modules, add --prune"
            yield Progress("kept", remark, values={"modules": kept}, kind="remark")
        data = {"revision": revision, "text": text, "difference": difference, "later": []}
        data |= {} if plan is None else {"plan": to_json(plan)}
        answer = envelope("Change", data | {"changed": bool(difference), "kept": kept})
        yield Progress("done", text, outcome="done", kind="result", answer=answer)
        return plan

    def _order(self, now: InForce, staged: StagedFolder) -> FolderOrder:
        """Return the order that turns the files in force, `now`, into the `staged` ones."""
        config, changed = staged.config, changed_modules(now.files, staged.files)
        modules = [module for module in config.modules if module.name in changed]
        mirrored = [module.name for module in now.config.modules if module.pair]
        files = staged.files.encode()["modules"]
        order = FolderOrder(
            staged.written_farm_toml,
            modules={path: file for path, file in files.items() if path.partition("/")[0] in changed},
            changes=tuple(module.name for module in sorted(modules, key=lambda module: bool(module.proxy))),
            publisher=(config.me if config.me in config.nodes else config.nodes[0]).name,
            removes=tuple(staged.lacking) if self.prunes else (),
            first_primaries={new.name: new.pair.nodes[0] for new in modules if new.pair and new.name not in mirrored},
            unproven_proxies=tuple(staged.unproven_proxies),
        )
        return replace(order, accept=self.accept, confirm_s=self.confirm_s, alone=self.alone)

    def _with_restores(
        self, now: InForce, staged: StagedFolder, order: FolderOrder
    ) -> Steps[tuple[FolderOrder, list[str]]]:
        """Return `order` with a restore for each new mirror, and the mirrors in force whose data nobody has confirmed.

        Raises FarmError if the folder does not say how to restore one of them.
        """
        mirrors = [(module, module.pair) for module in staged.config.modules if module.pair]
        if not any(pair.backup for _, pair in mirrors):
            raise NOTHING_TO_RESTORE.error()
        if order.confirm_s:
            raise RESTORE_NOT_CONFIRMABLE.error()
        for module, pair in mirrors:
            if module.name in order.first_primaries and not pair.backup:
                text = f"{module.name} has no backup, so it begins with the data that {pair.nodes[0]} has now"
                yield Progress("restore", text, kind="warning")
        known, publisher = [shared.path for shared in now.config.shared], self.cluster.on(order.publisher)
        unpublished = apply_folder.unpublished_paths(publisher, known, apply_folder.ANSWER_S)
        unpublished += [shared.path for shared in staged.config.shared if shared.path not in known]
        in_use = {folder.path for folder in now.config.uploads}
        new_uploads = [str(folder.path) for folder in staged.config.uploads if folder.path not in in_use]
        if self.saved:
            unpublished, new_uploads = [], []
        restores = rebuild.plan_restores(staged.config, order.first_primaries, unpublished, new_uploads)
        older = [module for module, _ in mirrors if module.name not in (*order.first_primaries, *staged.lacking)]
        return replace(order, restores=tuple(restores)), rebuild.unconfirmed_mirrors(self.cluster, older)

    def _check(self, now: InForce, staged: StagedFolder, order: FolderOrder) -> str:
        """Have all nodes check `order`, and return what it changes and disturbs; "" if nothing. Raises FarmError."""
        if order.confirm_s and order.removes:
            raise FOLDER_NOT_UNDONE.error(modules=order.removes)
        parts = []
        if staged.files != now.files:
            wanted = apply_folder.wanted_files(now, order, (FARM_TOML, *order.changes), order.removes)
            parts.append(patient_client(self.cluster).compare_configuration(**wanted).data["difference"])
            for module in staged.config.modules:
                if module.pair and module.name in order.first_primaries:
                    parts.append(self._examine_mirror(module, module.pair))
            apply_folder.check_order(self.cluster, now, order)
        publisher = self.cluster.on(None if order.publisher == now.config.me.name else order.publisher)
        shared = [shared.path for shared in staged.config.shared if not shared.application]
        known_within_s = apply_folder.ANSWER_S if staged.files == now.files else 0
        if paths := apply_folder.unpublished_paths(publisher, shared, known_within_s):
            restored = [path for first in order.restores for path in first.job.shared_paths]
            if restored:
                parts.append(f"The first version of {listed(restored)} comes from the backup")
            if paths := [path for path in paths if path not in restored]:
                parts.append(f"{order.publisher} publishes the first version of {listed(paths)}")
        return "\n\n".join(filter(None, parts))

    def _plan(self, node: str | None, template: str, wanted: ReadyOptions) -> PlanData:
        """Ask `node` (None: this node) to plan a module from `template` with the options `wanted`."""
        return self._with_open_ports(lambda: self.cluster.on(node).client().plan_module(template, wanted).data)

    def _with_open_ports(self, call: Callable[[], T]) -> T:
        """Return the result of `call`. Except in a dry run, offer to open a mirror's closed port, and call again."""
        patient_call = partial(despite_restarts, call)
        return patient_call() if self.is_dry_run else plan_with_open_port(self.operator, patient_call)

    def _examine_mirror(self, module: ModuleConfig, pair: PairConfig) -> str:
        """Return a note on what starting the new mirror of `module` does to both nodes.

        Raises Refused if the wrong node's data might win, or its database would lose commits.
        """
        name, (first, standby) = module.name, pair.nodes
        client = self.cluster.on(first).client()
        is_restored = self.restores and pair.backup is not None
        directories = list(pair.directories)
        services = () if is_restored or is_disposable(module) else module.services
        examine = partial(client.examine_mirror, directories, standby, pair.port, services)
        while True:
            try:
                examination = self._with_open_ports(examine).data
                break
            except FarmError as error:
                if not (is_restored and FIRST_DIRECTORY_MISSING.matches(error)):
                    raise
                directories.remove(error.values["path"])  # The backup brings it.
        if examination["loses"]:
            raise FIRST_PRIMARY_LOSES_DATA.error(module=name, first=first, cause=examination["loses"])
        note = f"{first} becomes the first primary of {name}. {examination['note']}"
        if is_restored:
            return f"{first} sets its files of {name} aside, and restores the newest backup. Then {note}"
        if pair.backup:
            note += ". To begin with its newest backup, add --restore. Otherwise it makes no backup until you run "
            note += f"`farmctl recover --restored {name}`"
        return note
