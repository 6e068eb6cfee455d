# SPDX-License-Identifier: Apache-2.0
"""Leaves a module's application to the package manager while that updates it (see `farmd.mirror.dpkg_hook`).

Otherwise: 1. A package's script stops the database. 2. farmd starts it again, from the old files or from half of the
new ones. On a standby the application could even start in a scratch directory, and serve clients from there.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.updates import UPDATE_IN_PLACE
from farmd.daemon.modules.standby_readiness.footprint import InstallationData, installation
from farmd.host import dpkg, systemd
from farmd.mirror.datapath import package_update
from farmd.modules.outside import EmitWithCause
from farmd.modules.supervisor import ModuleSupervisor


class ApplicationUpdate:
    """Follows a package manager's updates of one mirror module's application on this node."""

    def __init__(self, supervisor: ModuleSupervisor, mirror_folder: Path, emit: EmitWithCause) -> None:
        self._supervisor, self._folder, self._emit = supervisor, mirror_folder, emit
        self.manager_pid = 0
        """The package manager's process, until farmd has taken the application back; else 0."""

    def is_under_way(self) -> bool:
        """Return whether a package manager is updating the application.

        This reads the marker file itself, because a check may see the application stop before the next `follow`.
        """
        return bool(self.manager_pid or package_update.manager(self._folder))

    async def follow(self) -> None:
        """Poll for a package update: emit an event when one begins, and resume managing the application at its end."""
        if pid := package_update.manager(self._folder):
            if not self.manager_pid:
                self._emit("module.update_begun", "is left to the package manager, which updates it")
            self.manager_pid = pid
        elif self.manager_pid:
            with suppress(FarmError):  # systemd may be updated too. The next call tries again.
                await self._take_back()

    async def _take_back(self) -> None:
        """Resume managing the application after a package update, and emit an event about that.

        If the application should not run on this node, services that the package started are stopped. The supervisor
        learns whether the update has left the application stopped.
        """
        supervisor = self._supervisor
        if not supervisor.machine.runs:
            await supervisor.stop_strays()
        # A package starts only units that are enabled.
        states = [await systemd.show(unit) for unit in supervisor.config.services]
        is_stopped = not (supervisor.is_paused or all(state.runs for state in states))
        if not self.manager_pid:  # Another call was faster.
            return
        self.manager_pid = 0
        self._emit("module.update_ended", "is managed by farmd again: the update has ended")
        supervisor.after_update(is_stopped=is_stopped)

    async def refuse_move(self, standby: InstallationData | None, peer: str) -> None:
        """Raise Refused if the module must be updated in place, instead of being switched over to `peer` first.

        That is so if its checks are paused, its takeover is manual, or `peer` is being updated or has older packages.
        `standby` describes the installation on `peer`; None, for unknown, also refuses.
        """
        config = self._supervisor.config
        if self._supervisor.is_paused:
            cause = "its checks are paused"
        elif config.pair is None or not config.pair.by_itself:
            cause = 'it has takeover = "manual"'
        elif standby is None or standby.get("updating"):
            cause = f"{peer} {'is being updated too' if standby else 'does not say which version it has'}"
        elif await dpkg.has_older(standby["packages"], (await installation(config))["packages"]):
            cause = f"{peer} has an older version"
        else:
            return
        raise UPDATE_IN_PLACE.error(module=config.name, cause=cause)
