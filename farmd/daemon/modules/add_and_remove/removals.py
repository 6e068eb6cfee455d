# SPDX-License-Identifier: Apache-2.0
"""Keeps each removal of a module on record until all its nodes have carried it out.

The nodes that take part in a removal record it. A node that has missed revisions asks for the record before it installs
a newer one, and its next farmd makes up for the missed removals before it starts any module.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from farmd.base.errors import BadRequest, FarmError, reason, reason_and_file, writing
from farmd.base.files.state_file import StateFile
from farmd.base.findings.catalogue.leaving import REMOVAL_OUTSTANDING
from farmd.base.findings.finding import Finding
from farmd.base.service_manager import feed_watchdog
from farmd.config import stacks
from farmd.config.farm.values import FarmConfig
from farmd.config.module import store
from farmd.config.module.folder import load_any
from farmd.config.module.values import ModuleConfig
from farmd.control.revisions import removals
from farmd.control.revisions.archive import RevisionArchive
from farmd.control.revisions.removals import ModuleRemoval
from farmd.control.revisions.revision import Revision
from farmd.daemon.changes.files import parse_for_this_node
from farmd.daemon.modules.file_agents import shared_paths
from farmd.daemon.modules.file_agents.upload_agents import FormerUploadFolders
from farmd.daemon.modules.preparing.applications import applications_here, remove_application
from farmd.daemon.modules.stand_down import stop_module
from farmd.daemon.modules.timers import forget_timers
from farmd.daemon.runtime.controller import Controller, EmitEvent, StepResult
from farmd.daemon.runtime.merged_list import COMPARE_S, ListBody, ListFormat, MergedList
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.daemon.runtime.routes import ApiRoute
from farmd.host import systemd
from farmd.mirror.datapath.replica_state import read_record
from farmd.model.answers import Operation
from farmd.modules import memory
from farmd.modules.libvirt import definition

_PATH = "/v1/removals"
_OWN_PART_S, _OTHERS_PART_S = 1.0, 5.0
_STOP_S = 60.0
"""farmd starts nothing while it makes up for a removal, so a removed module's worker gets only this long."""


class ModuleRemovals(Controller):
    """This node's copy of the list of removals."""

    name = "removals"
    tolerates = (FarmError, OSError)

    def __init__(self, config: FarmConfig, nodes: ClusterNodes, emit: EmitEvent) -> None:
        super().__init__(emit)
        self.routes = (
            ApiRoute(_PATH, "Removals", self._give),
            ApiRoute(_PATH, "Operation", self._take, "POST", is_command=False),
        )
        self._config, self._nodes = config, nodes
        form = ListFormat(removals.parse, removals.render, removals.merged)
        self._list = MergedList(config.state_dir / removals.FILE, _PATH, form, nodes, lambda _: self.wake())
        self._missed = StateFile.of_type(list[ModuleRemoval], config.state_dir / "removals-missed.json", [])
        archived = RevisionArchive(config.state_dir).newest()
        self._revision_at = archived.revision.made_at if archived else ""
        """When the revision was made with which this farmd has started."""
        try:
            self._list.load()
        except (OSError, ValueError, BadRequest) as error:
            emit("removals.unreadable", f"{config.state_dir / removals.FILE} cannot be read: {reason(error)}")

    # -- changes of the configuration -------------------------------------------------------------------------------

    async def note_missed(self, old: Revision, new: Revision) -> None:
        """Ask all nodes for the removals after the revision `old` up to `new`, and note them for the next farmd.

        Raises FarmError if the disk refuses: `new` must not be installed then.
        """
        names, is_next = _module_names(old), new.follows == old.rank.digest
        if not names or (is_next and new.is_undo):  # An undo must not wait for nodes that the change has cut off.
            return
        await self._fetch_from(self._nodes.others)
        missed = removals.missed_by(self._list.entries, self._config.me.id, old.made_at, new.made_at)
        if is_next:  # An earlier one was of a change that never came into force.
            missed = [removal for removal in missed if removal.made_at == new.made_at]
        if missed := [self._with_keeper(removal) for removal in missed if removal.module in names]:
            await self._list.merge({removal.key: removal for removal in missed})
            with writing(self._missed.path, "Make room there"):
                await self._missed.write([*self._missed.read(), *missed])

    async def record(self, old: Revision, new: Revision) -> None:
        """Record the modules that the revision `new` removes from `old`. This node has taken part in that change."""
        names = _module_names(old) - _module_names(new)
        if not names or old.confirm_s:  # An application runs on if its module is taken back. See `RemovedMirrors`.
            return
        with suppress(FarmError):  # The other nodes record it, too.
            before = await asyncio.to_thread(parse_for_this_node, old.files, self._config.path)
            entries = {}
            for module in (module for module in before.modules if module.name in names):
                nodes = tuple(node.id for node in before.nodes if module.is_on(node.name))
                removal = self._with_keeper(ModuleRemoval(module.name, new.made_at, nodes))
                entries[removal.key] = removal
            await self._list.merge(entries)

    def _with_keeper(self, removal: ModuleRemoval) -> ModuleRemoval:
        """Return `removal` with the last primary that this node's replica knows of, unless it names a later one."""
        me, record = self._config.me.id, None
        with suppress(OSError):
            record = read_record(self._config.state_dir / "mirrors" / removal.module / "record")
        if record is None or not record.history or record.history[-1].generation.epoch <= removal.epoch:
            return removal
        last = record.history[-1]
        peer = next((node for node in removal.nodes if node != me), None)
        return replace(removal, keeper=me if last.node == record.node else peer, epoch=last.generation.epoch)

    # -- this node's part -------------------------------------------------------------------------------------------

    def make_up_for_missed(self) -> None:
        """Do what this node would have done at the removals that it has missed. Call before any module begins.

        The usual controllers remove the rest, unless a new module has the name.
        """
        if missed := [removal for removal in self._missed.read() if removal.made_at <= self._revision_at]:
            asyncio.run(self._make_up_for(missed))
            self._missed.try_write([removal for removal in self._missed.read() if removal not in missed])

    async def _make_up_for(self, missed: Sequence[ModuleRemoval]) -> None:
        watchdog = asyncio.create_task(feed_watchdog(self._config.timing.slack))
        for work in (self._stop_former, self._forget_former):  # An application has two modules.
            for removal in missed:
                try:
                    await work(removal)
                except (FarmError, OSError) as error:
                    text = f"{removal.module} was removed while this node was away, and some of it is left here"
                    self._emit("module.left_over", f"{text}: {reason_and_file(error)}", {"module": removal.module})
        watchdog.cancel()

    async def _stop_former(self, removal: ModuleRemoval) -> None:
        if (module := self._former_module(removal.module)) is None:
            return
        try:
            await asyncio.wait_for(stop_module(self._config, module, self._emit), _STOP_S)
        except TimeoutError:
            await asyncio.gather(*map(systemd.kill, module.own_units))

    async def _forget_former(self, removal: ModuleRemoval) -> None:
        config, name = self._config, removal.module
        memory.forget(config.state_dir / "modules" / name)
        forget_timers(config.state_dir, name)
        if removal.keeper not in (None, config.me.id):
            definition.mark_as_copy(name)  # This node may have been primary when it failed.
        if not systemd.present() or self._present_module(name) is None:
            return
        # The new module of that name must not get the old one's files, uploads or guest.
        await systemd.stop(shared_paths.UNIT, _STOP_S)
        await FormerUploadFolders(config.state_dir, [own for own in config.uploads if own.module != name]).step()
        if name in applications_here() and (failure := await remove_application(name)):
            raise OSError(failure)
        definition.forget(name)

    def _present_module(self, name: str) -> ModuleConfig | None:
        return next((module for module in self._config.modules if module.name == name), None)

    def _former_module(self, name: str) -> ModuleConfig | None:
        """Return the removed module `name`. No earlier version is kept if its successor has the same files."""
        with suppress(FarmError):
            return load_any(store.previous_version(self._config.path, name))
        return self._present_module(name)

    def _has_carried_out(self, removal: ModuleRemoval) -> bool:
        name = removal.module
        if removal.made_at > self._revision_at or any(missed.key == removal.key for missed in self._missed.read()):
            return False
        if (successor := self._present_module(name)) is not None and successor.is_on(self._config.me.name):
            return True
        folders = (self._config.state_dir / "mirrors" / name, stacks.release_folder(name))
        if any(folder.exists() for folder in folders):
            return False
        return not systemd.present() or name not in applications_here() | definition.recorded_modules()

    # -- the list ---------------------------------------------------------------------------------------------------

    async def step(self) -> StepResult:
        """Tell the other nodes what this node has carried out, ask for their parts, and report what is outstanding."""
        me, members = self._config.me.id, {node.id for node in self._config.nodes}
        news = {}
        for removal in self._outstanding():
            done = removal.lagging - members if removal.made_at <= self._revision_at else set()
            if me in removal.lagging and await asyncio.to_thread(self._has_carried_out, removal):
                done.add(me)
            if done:
                news[removal.key] = replace(removal, done=(*removal.done, *done))
        if news:
            await self._list.publish(news)
        if self._nodes.others:
            await self._fetch_from([random.choice(self._nodes.others)])
        outstanding = self._outstanding()
        again_s = _OTHERS_PART_S if outstanding else COMPARE_S * random.uniform(0.5, 1.5)
        if any(me in removal.lagging for removal in outstanding):
            again_s = _OWN_PART_S
        return StepResult(list(map(self._finding, outstanding)), again_s=again_s)

    def _outstanding(self) -> list[ModuleRemoval]:
        return [removal for removal in self._list.entries.values() if removal.lagging]

    def _finding(self, removal: ModuleRemoval) -> Finding:
        nodes = self._config.nodes
        lagging = [node.name for node in nodes if node.id in removal.lagging]
        keeper = next((node.name for node in nodes if node.id == removal.keeper), "")
        return REMOVAL_OUTSTANDING(removed=removal.module, lagging=lagging, keeper=keeper)

    async def _fetch_from(self, nodes: Sequence[str]) -> None:
        """Merge the lists of those `nodes` in that answer. Release 7227c079 has none."""
        await asyncio.gather(*map(self._list.fetch, nodes), return_exceptions=True)

    async def _give(self) -> Mapping[str, Any]:
        """Return this node's serialized list of removed modules, for another node to merge."""
        return self._list.as_answer()

    async def _take(self, body: ListBody) -> Operation:
        """Merge in which removals of modules another node has carried out."""
        await self._list.take(body)
        return Operation(accepted=True, text="the removals are up to date")


def _module_names(revision: Revision) -> set[str]:
    return {path.partition("/")[0] for path in revision.files.modules}
