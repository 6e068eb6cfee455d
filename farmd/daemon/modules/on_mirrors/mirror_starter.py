# SPDX-License-Identifier: Apache-2.0
"""Creates and starts the mirror of a module, and says why that fails."""

from __future__ import annotations

import time

from farmd.base.errors import FarmError, reason_and_file
from farmd.base.findings.catalogue.databases import NOT_MADE_DURABLE
from farmd.base.findings.catalogue.host import START_FAILED
from farmd.base.phrases import listed
from farmd.config.mirror.reader import MirrorConfig
from farmd.daemon.mirrors.manager import Mirrors
from farmd.daemon.mirrors.status import disk_advice
from farmd.daemon.modules.add_and_remove.boot import disable_once
from farmd.daemon.modules.on_mirrors.layout import MirrorChange
from farmd.daemon.modules.on_mirrors.syncing import make_durable
from farmd.daemon.modules.services import ApplicationCheckpoint
from farmd.model.runtime.events import ModuleEventType
from farmd.modules.machine import WaitReason
from farmd.modules.outside import EmitWithCause
from farmd.modules.supervisor import ModuleSupervisor

_START_AGAIN_S = 2.0
"""Seconds between two attempts."""
_DURABLE_AGAIN_S = 30.0
"""Each attempt may have the database write all its data."""
MIRROR_STARTS = WaitReason("its mirror is still starting")
_FAILS = "its mirror does not start"
"""Keep this short: headlines, tables and stories repeat it. The reason goes into the advice, and into an event."""


class MirrorStarter:
    """Starts one module's mirror, even if somebody has stopped the mirror: the module cannot run without it."""

    def __init__(
        self,
        mirror: MirrorConfig,
        mirrors: Mirrors,
        supervisor: ModuleSupervisor,
        checkpoint: ApplicationCheckpoint,
        change: MirrorChange,
        emit: EmitWithCause,
    ) -> None:
        self.wait_reason = MIRROR_STARTS
        """The reason that the module shows for waiting while its mirror does not run."""
        self._mirror, self._mirrors, self._supervisor = mirror, mirrors, supervisor
        self._checkpoint, self._emit_about = checkpoint, emit
        self._change = change
        self._due_s = 0.0

    def explains(self) -> bool:
        """Return whether the module's status now says why the mirror does not start."""
        return self.wait_reason is not MIRROR_STARTS and self._supervisor.waits_for == self.wait_reason

    async def start(self) -> None:
        """Try to create and start the module's mirror, at most every `_START_AGAIN_S` seconds.

        Before the start, the module's services are disabled at boot, and an application that runs outside farmd is
        stopped. A database whose files begin the mirror is made durable first. A failure is not raised, but logged and
        put into `wait_reason`.
        """
        if time.monotonic() < self._due_s:
            return
        self._due_s = time.monotonic() + _START_AGAIN_S
        try:
            await self._change.before_creation()
            # Create the mirror before `stop_strays`: if creating it fails, the application serves on.
            await self._mirrors.ensure(self._mirror)
            # Before the stop: the application may have all its data only in memory.
            if self._supervisor.first_mark.exists() and not await make_durable(self._supervisor.config):
                self.wait_reason = MIRROR_STARTS
                return
            await self._disable_services()
            await self._checkpoint.write()
            await self._supervisor.stop_strays()
            await self._mirrors.keep_running(self._mirror)
        except (FarmError, OSError) as error:
            if NOT_MADE_DURABLE.matches(error):
                self._due_s = time.monotonic() + _DURABLE_AGAIN_S
            reason = self._explain_failure(error)
            before, self.wait_reason = (
                self.wait_reason,
                WaitReason(_FAILS, f"Fix this, then it starts by itself: {reason}"),
            )
            if self.wait_reason != before:
                self._emit_about(ModuleEventType.FAILED, f"waits, because {_FAILS}: {reason}", _FAILS)
        else:
            self.wait_reason = MIRROR_STARTS

    async def _disable_services(self) -> None:
        """Keep systemd from starting the module's services at boot, once before the mirror's first start, and log it.

        A failure is only logged.
        """
        try:
            if units := await disable_once(self._supervisor.config.services, self._mirrors.folder(self._mirror.name)):
                self._emit_about("module.disabled", f"has disabled {listed(units)}: only farmd starts the application")
        except (FarmError, OSError) as error:  # A start at boot then fails, and does no other harm.
            self._emit_about("module.still_enabled", f"cannot disable its services: {reason_and_file(error)}")

    def _explain_failure(self, error: FarmError | OSError) -> str:
        if isinstance(error, OSError):
            cause, remedy = reason_and_file(error), ""
        elif START_FAILED.matches(error):
            cause, remedy = error.values["said"], error.next_step
        elif error.subject == f"mirror {self._mirror.name}":
            cause, remedy = error.cause, error.next_step
        else:
            cause, remedy = f"{error.subject}: {error.cause}", error.next_step
        return ". ".join(filter(None, (cause, disk_advice(error) or remedy)))
