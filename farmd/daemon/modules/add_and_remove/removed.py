# SPDX-License-Identifier: Apache-2.0
"""Mirrors of modules that are out of the configuration. Their directories become ordinary ones, with their files.

The application goes on without its mirror: farmd stops it, removes the mirror, and starts it again. farmd does so only
on a node where the application has run in this boot, where nobody has stopped it, and whose replica is still primary or
was never touched. `module remove` stops the module on the standby first, so that it cannot take over meanwhile.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from pathlib import Path

from farmd.base.clock import boot_id
from farmd.base.errors import FarmError, TimedOut
from farmd.base.findings.catalogue.mirror_changes import LEAVING_REPLICA_IS_PRIMARY
from farmd.config.module import store
from farmd.config.module.folder import load_any
from farmd.config.module.values import ModuleConfig
from farmd.daemon.changes.mirror_ends import applied_mirrors, is_put_aside
from farmd.daemon.mirrors.manager import Mirrors
from farmd.daemon.modules.add_and_remove.boot import disabled_units
from farmd.daemon.modules.standby_readiness.spares import note_former_replica
from farmd.daemon.runtime.controller import UNTIL_WOKEN, Controller, StepResult
from farmd.host import systemd
from farmd.mirror.datapath.replica_state import has_generation, read_record
from farmd.modules import memory
from farmd.modules.outside import EmitAbout

_DROP_S = 10.0
"""Seconds between two attempts to end a mirror."""
_STOP_S = 60.0
_UNDECIDED = (
    ". farmd does not start the application here, because the other node may run it. If you are sure that it does "
    "not, run `farmctl mirror stop {}` here"
)


class RemovedMirrors(Controller):
    """Removes the mirrors of former modules from this node."""

    name = "removed mirrors"
    tolerates = ()

    def __init__(
        self,
        mirrors: Mirrors,
        keys: Path,
        known: Collection[str],
        farm_toml: Path,
        folder: Path,
        emit: EmitAbout,
        moved: Collection[ModuleConfig] = (),
        stop: Callable[[ModuleConfig], Awaitable[None]] | None = None,
    ) -> None:
        """Set up the removal of mirrors whose modules are no longer in the configuration at `farm_toml`.

        The mirror of a module is recognized by having its keys below the folder `keys`. `known` names this node's
        configured mirror modules, and `moved` are those whose mirror is now on two other nodes. `folder` holds each
        module's saved state. `stop` runs a module's stop scripts, and stops its OCF agents.
        """
        super().__init__()
        self._stop = stop
        self._moved = {module.name: module for module in moved}
        self._mirrors, self._keys, self._known = mirrors, keys, known
        self._farm_toml, self._folder, self._emit_about = farm_toml, folder, emit
        self._logged: set[str] = set()
        self._tried: set[str] = set()
        """The mirrors whose removal was tried. The application is stopped only for the first try: it may take days."""

    def names(self) -> list[str]:
        """Return the names of this node's mirrors whose modules were removed, or have moved to other nodes.

        A module that the newest revision still has does not count. Its folder may be missing although an earlier
        version is kept, if a full disk has kept farmd from restoring it.
        """
        unknown = set(self._mirrors.of_modules(self._keys)).difference(self._known)
        removed = {name for name in unknown if name in self._moved or is_put_aside(self._farm_toml, name)}
        return sorted(removed - applied_mirrors(self._farm_toml)) if removed else []

    async def step(self) -> StepResult:
        """Remove all former mirrors. A mirror that programs still use is tried again until they have ended."""
        for name in (remaining := self.names()):
            try:
                units = [] if name in self._tried else await self._services_to_keep(name)
                self._tried.add(name)
                await self._note_former_replica(name, is_ended=False)
                await self._remove_mirror(name, units)
                await self._note_former_replica(name, is_ended=True)
            except FarmError as error:
                if name not in self._logged:
                    text = f"is no longer a module, but its mirror stays: {error}"
                    if name not in self._tried:
                        text += _UNDECIDED.format(name)
                    self._emit_about(name, "module.mirror_stays", text)
                self._logged.add(name)
        return StepResult(again_s=_DROP_S if remaining else UNTIL_WOKEN)

    async def _note_former_replica(self, name: str, *, is_ended: bool) -> None:
        if name in self._moved:
            await note_former_replica(self._folder.parent, self._moved[name], is_ended=is_ended)

    async def _services_to_keep(self, name: str) -> list[str]:
        """Return the services of the former module `name` that must run on here without its mirror.

        That is so only if the module has run here on the data that count, and was not stopped. Otherwise the list is
        empty and the module's saved state is deleted; a module that has moved is also stopped. Raises FarmError while
        nobody knows which node is primary.
        """
        if name in self._moved:
            await self._give_up_replica(self._moved[name])
            return []
        remembered = memory.load(self._folder / name)
        # `trouble`: farmd, not a person, stopped the module. Start its application, too: it may work without farmd.
        is_stopped = remembered.wanted is False and not remembered.trouble
        ran_here = boot_id() in (remembered.ran_in, remembered.displaced_in)
        if ran_here and not is_stopped and await self._has_the_data(name, remembered):
            with suppress(FarmError):
                return list(load_any(store.previous_version(self._farm_toml, name)).services)
        # Forget the module now, or else: 1. `_remove_mirror` stops the agent, which alone can ask the register; 2.
        # farmd is reloaded, decides again, and starts the application on this server, too.
        memory.forget(self._folder / name)
        return []

    async def _give_up_replica(self, module: ModuleConfig) -> None:
        """Stop and forget `module` here, because its standby has moved to another node.

        Raises Refused if this node's replica is the one that counts.
        """
        name = module.name
        if (await self._mirrors.status(name))["role"] == "primary" and not await self._mirrors.is_replaced(name):
            raise LEAVING_REPLICA_IS_PRIMARY.error(mirror=name, nodes=module.pair.nodes if module.pair else ())
        for unit in reversed(module.services):  # This server may have been cut off while it ran the application.
            await systemd.stop(unit, _STOP_S)
        memory.forget(self._folder / name)

    async def _has_the_data(self, name: str, was: memory.ModuleMemory) -> bool:
        """Return whether this node's replica of `name` is primary, or the mirror has never touched its files.

        `was` is the module's saved state. Raises FarmError if nobody knows.
        """
        folder, record = self._mirrors.folder(name), None
        with suppress(OSError):
            record = read_record(folder / "record")
        if record is None or not (record.consistent or record.half_synced):  # The replica is blank.
            is_damaged = record is None and has_generation(folder)
            if is_damaged or was.ran_in:  # If farmd has run the application on it, the replica was given up.
                return False
            # A person may have made the peer the first primary while the two agents had no connection.
            is_running = (await self._mirrors.status(name))["role"] != "stopped"
            return not (is_running and await self._mirrors.is_replaced(name, by_register=True))
        if not (record.consistent and record.history and record.history[-1].node == record.node):
            return False
        status = await self._mirrors.status(name)
        if status["role"] == "stopped":
            return not status[
                "wanted"
            ]  # Either `_remove_mirror` has stopped the agent before a reload, or the agent has died.
        return not await self._mirrors.is_replaced(name)  # A primary that was cut off does not know it by itself.

    def _units(self, name: str) -> tuple[str, ...]:
        """Return the systemd units whose settings the former module `name` has overridden, even if
        it did not run here.
        """
        with suppress(FarmError):
            return (self._moved.get(name) or load_any(store.previous_version(self._farm_toml, name))).units
        return ()

    async def _remove_mirror(self, name: str, units: list[str]) -> None:
        """Remove the mirror `name` and the module's systemd overrides, stopping `units` first and restarting them
        after.

        The units stay stopped if the files remain inside the mirror's image. Units that farmd had disabled at boot are
        enabled again. Raises FarmError.
        """
        failure, disabled = None, disabled_units(self._mirrors.folder(name)) if units else []
        try:
            if units and self._stop is not None:
                with suppress(FarmError, OSError):
                    await self._stop(load_any(store.previous_version(self._farm_toml, name)))
            for unit in reversed(units):
                # A database may need longer to write its data out. `systemd.start` below waits until it has stopped.
                with suppress(TimedOut):
                    await systemd.stop(unit, _STOP_S)
            # Take the units' settings back first: a farmd that restarts finds this module only by its mirror.
            for unit in self._units(name):
                await systemd.end_override(unit)
            if not await self._mirrors.drop(name):
                units = []  # The directory holds only the image. An application might begin with empty data there.
            memory.forget(self._folder / name)
        except FarmError as error:
            failure = error
        # Not in a `finally`: if farmd ends meanwhile, the removal may still be moving the files out of the image.
        # The application must not start before that has ended.
        for unit in units:
            await systemd.start(unit)
        if failure is not None:
            raise failure
        if units and disabled:
            await systemd.set_enabled(disabled, is_enabled=True)
        if units:
            self._emit_about(name, "module.let_go", f"is no longer a module: systemd runs {', '.join(units)} as before")
