# SPDX-License-Identifier: Apache-2.0
"""Mirrors of modules that are out of the configuration. Their directories become ordinary ones, with their files.

A person who removes a module stops it first. A module can also vanish while it runs, as when an unconfirmed change is
taken back. farmd then stops the application, removes the mirror, and starts the application again on the server where
it ran: taking a change back must leave the application running.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from farmd.base.errors import FarmError, NotFound, TimedOut
from farmd.config import modulestore
from farmd.config.modulefolder import load_any
from farmd.daemon.applychecks import mirrors_of_cluster
from farmd.daemon.mirrors import Mirrors
from farmd.host import systemd
from farmd.modules import memory
from farmd.modules.outside import TellAbout

_DROP_S = 10.0
"""Seconds between two attempts to end a mirror."""
_STOP_S = 60.0


class FormerMirrors:
    """Ends the former mirrors on this server."""

    def __init__(
        self, mirrors: Mirrors, keys: Path, known: Collection[str], farm_toml: Path, folder: Path, tell: TellAbout
    ) -> None:
        """`known` names the configured modules with a mirror. `folder` holds what farmd remembers of each module."""
        self._mirrors, self._keys, self._known = mirrors, keys, known
        self._farm_toml, self._folder, self._tell = farm_toml, folder, tell
        self._told: set[str] = set()

    def names(self) -> list[str]:
        """Mirrors of modules that were removed. A module whose folder is merely missing does not count.

        That folder may be missing although an earlier version is kept, if a full disk has kept farmd from restoring it.
        """
        found = []
        for name in set(self._mirrors.of_modules(self._keys)).difference(self._known):
            with suppress(NotFound):
                modulestore.earlier(self._farm_toml, name)
                found.append(name)
        return sorted(set(found) - mirrors_of_cluster(self._farm_toml)) if found else []

    async def drop(self) -> None:
        """End all former mirrors. A mirror that programs still use is tried again until they have ended."""
        while left := self.names():
            for name in left:
                try:
                    units = [] if name in self._told else await self._unstopped(name)
                except TimedOut:
                    continue  # The mirror's agent is busy; ask again in the next round.
                try:
                    await self._drop(name, units)
                except FarmError as error:
                    if name not in self._told:
                        text = f"is no longer a module, but its mirror stays: {error}"
                        self._tell(name, "module.mirror_stays", text)
                    self._told.add(name)
            await asyncio.sleep(_DROP_S)

    async def _unstopped(self, name: str) -> list[str]:
        """The services of a module that nobody has stopped, if this server was the one that ran it."""
        was = memory.load(self._folder / name)
        # `trouble`: farmd, not a person, stopped the module. Start its application, too: it may work without farmd.
        if not (was.wanted or was.trouble):
            return []
        status = await self._mirrors.status(name)
        if status["role"] == "silent":
            raise TimedOut(f"mirror {name}", "it does not answer", "Wait: farmd asks it again")
        history = status.get("history", [])
        if history and history[-1]["node"] != status["node"]:
            # The other server ran it. Forget the module now, or else: 1. `_drop` stops the mirror, whose status then
            # has no history; 2. farmd is reloaded, asks again, and starts the application on this server, too.
            memory.forget(self._folder / name)
            return []
        with suppress(FarmError):
            return list(load_any(modulestore.earlier(self._farm_toml, name)).services)
        return []

    def _units(self, name: str) -> tuple[str, ...]:
        """The systemd units whose settings the module has overridden, also if it did not run on this server."""
        with suppress(FarmError):
            return load_any(modulestore.earlier(self._farm_toml, name)).units
        return ()

    async def _drop(self, name: str, units: list[str]) -> None:
        failure = None
        try:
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
        if units:
            self._tell(name, "module.let_go", f"is no longer a module: systemd runs {', '.join(units)} as before")
