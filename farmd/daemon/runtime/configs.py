# SPDX-License-Identifier: Apache-2.0
"""Which configuration this server uses: its present farm.toml, or an older one that is still in force.

A changed farm.toml comes into force by a view, for all nodes in one step, once all of them have it. Until then this
server uses the old one. So the texts of both are kept in the state folder: farm.toml may change, and power may fail,
at any time. The voter set lies beside them.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Self

from farmd.base.clock import boot_ns
from farmd.base.errors import FarmError
from farmd.base.net.rpc import Line
from farmd.base.net.rpc_format import Message
from farmd.cluster.engine.calls import OfferConfigs, WithdrawOffer
from farmd.cluster.engine.config_store import ConfigStore, KeyedConfig
from farmd.cluster.engine.late_undo import LATE_NS
from farmd.cluster.engine.settings.fingerprint import fingerprint
from farmd.config.farm.values import FarmConfig
from farmd.control.revisions import folder
from farmd.control.revisions.archive import RevisionArchive
from farmd.host.net import addresses, interfaces
from farmd.model.cluster.nodes import Role
from farmd.model.cluster.view import NO_CONFIG, ConfigId

_STUCK_NS = LATE_NS + 5 * 10**9
"""After so long an undo should be in force: late nodes have stepped aside, and the views for that have started."""


@dataclass(frozen=True, slots=True)
class ConfigUndo:
    """How far this server is with the undo of a change that was applied with `--confirm`."""

    due_ns: int
    """When the undo is due here, or was taken here (CLOCK_BOOTTIME)."""
    is_installed: bool
    """Whether the files of the undo are in their place."""

    @classmethod
    def read(cls, config: FarmConfig) -> Self | None:
        """Read the state of the timed undo from the archive of revisions.

        Returns None unless a change waits for its confirmation, or the last change on this node is an undo.
        """
        archive = RevisionArchive(config.state_dir)
        archived = archive.newest()
        if archived is None or not (archived.revision.confirm_s or archived.revision.is_undo):
            return None
        revision = archived.revision
        due_ns = boot_ns() + int((archived.since_s + revision.confirm_s - time.time()) * 1e9)
        if not (revision.is_undo and archive.is_installed(revision)):
            return cls(due_ns, is_installed=False)
        with suppress(FarmError):
            if folder.read(config) == revision.files:  # Otherwise somebody has edited the files since the undo.
                return cls(due_ns, is_installed=True)
        return None


@dataclass(slots=True)
class LocalConfigs:
    """The configuration that this node uses (`current`), the one in its farm.toml (`newest`), and their store.

    `newest` changes at a reload.
    """

    current: KeyedConfig
    newest: KeyedConfig
    store: ConfigStore
    serving: ConfigId | None
    """The configuration of the engine that runs already; None if no engine runs."""
    missed: tuple[Message, ...] = ()
    """The events that the engine had to report while no farmd ran."""
    undo: ConfigUndo | None = None
    """The state of the undo at the moment when farmd read `newest`."""

    @classmethod
    def make(cls, newest: KeyedConfig) -> Self:
        """Find the configuration in force, from a running engine or the state folder, and pair it with `newest`.

        `newest` is the present farm.toml, and is saved in the state folder. It also becomes `current` if the engine
        could not switch to it by a view. A running engine is told to forget the configurations that it does not use,
        until it gets those from `offer`. Blocks.
        """
        store = ConfigStore(newest.config.state_dir)
        missed: list[Message] = []
        serving = asyncio.run(_withdraw(newest.config.engine_socket, missed.append))
        force = serving or store.in_force()
        with suppress(OSError):  # Missing texts matter only if the power fails before the next reload.
            store.keep(newest)
            if serving is not None:
                store.put_in_force(serving, newest.id)
        before = None if force in (NO_CONFIG, newest.id) else store.find(force, newest.config)
        if before is not None and _has_moved(before.config, newest.config):
            before = None
            with suppress(OSError):
                store.put_in_force(newest.id, newest.id)
        if before is None or fingerprint(before.config) != fingerprint(newest.config):
            before = newest  # The engine cannot switch to `newest`, so a new engine starts with it.
        return cls(before, newest, store, serving, tuple(missed), ConfigUndo.read(newest.config))

    def can_stage(self, newest: KeyedConfig) -> bool:
        """Return whether a view can put `newest` in force on this node. If not, farmd has to restart with it."""
        return newest.id != self.current.id and fingerprint(newest.config) == fingerprint(self.current.config)

    @property
    def waits(self) -> bool:
        """Whether farm.toml has a change that is not in force yet."""
        return self.newest.id != self.current.id

    def is_undo_stuck(self, now_ns: int) -> bool:
        """Return whether this node has installed an undo so long ago that it should be in force, and it is not."""
        return self.waits and self.undo is not None and self.undo.is_installed and now_ns > self.undo.due_ns + _STUCK_NS

    def offer(self, *, newest: bool = True) -> OfferConfigs:
        """Return the call that offers the configurations and keys to a running engine.

        With `newest=False`, only the current configuration is offered.
        """
        offered = [self.newest] * newest + [self.current] * (self.waits or not newest)
        due_ns = None
        if self.undo is not None and not self.undo.is_installed and self.newest.config.me.role is Role.NODE:
            due_ns = self.undo.due_ns  # A witness has no clients to give away.
        is_undo = self.undo is not None and self.undo.is_installed
        return OfferConfigs([keyed.engine_config for keyed in offered], self.newest.ring.render(), due_ns, is_undo)


def _has_moved(before: FarmConfig, newest: FarmConfig) -> bool:
    """Return whether this node has given up the address that it has in `before`, so that nobody would hear it there."""
    old = before.me.addresses[0]
    return old not in newest.me.addresses and not addresses.interface_of(old)


def with_interfaces(config: FarmConfig) -> FarmConfig:
    """Return `config` with the interfaces for clients filled in, if farm.toml names none."""
    return replace(config, interfaces=interfaces.for_clients(config))


async def _withdraw(socket: Path, on_event: Callable[[Message], None]) -> ConfigId | None:
    """Have the engine at `socket` forget its unused tables, which are about to be rewritten.

    Returns the id of the configuration that it uses, or None if no engine answers.
    """
    try:
        link = await Line.connect(socket, "the membership engine")
        if link is None:
            return None
        listener = asyncio.create_task(link.listen(on_event))
        try:
            return await WithdrawOffer().send(link.ask) or None
        finally:
            link.close()
            await listener
    except (FarmError, KeyError):
        return None  # The engine hangs or does not understand us; the supervisor replaces it.
