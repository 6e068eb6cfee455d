# SPDX-License-Identifier: Apache-2.0
"""`python -m farmd.mirror.dpkg_hook before|after PID`: dpkg, the process PID, runs this around each of its runs.

If dpkg works on the application of a mirror, `before` marks the mirror (`farmd.mirror.datapath.package_update`), asks
farmd for a switchover, and gives a standby its scratch directories. `after` takes all that back when the packages are
configured: apt unpacks in one run of dpkg, and configures in another.

farmd need not answer, for it may be updated in the same run. A failure here never stops dpkg.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import sys
import time
from contextlib import suppress
from pathlib import Path

from farmd.base.errors import FarmError, reason_and_file
from farmd.client import Client
from farmd.config.mirror import reader
from farmd.host import command, dpkg, systemd
from farmd.mirror.datapath import guard_mounts, package_update
from farmd.model.runtime.events import ModuleEventType
from farmd.modules import memory

_STATE = Path("/var/lib/farmd")
_ASK_S = 60.0
_SWITCHOVER_S = 400.0
"""Longer than an application may take to stop, unless its module says otherwise."""
_POLL_S = 0.25
_STOP_S = 30.0


class UpdatedMirror:
    """One mirror of this node, and its module's services if it has a module."""

    def __init__(self, name: str) -> None:
        self._name, self._folder = name, _STATE / "mirrors" / name
        self._config = reader.load(self._folder)
        self._services = memory.load(_STATE / "modules" / name).services

    async def before(self, arguments: list[str], manager_pid: int) -> None:
        """Prepare the mirror for a run of dpkg with `arguments`, if that updates the mirror's application.

        This marks the mirror as being updated by `manager_pid`, which is apt or dpkg, and waits for a switchover if
        this node is primary. A standby then gets scratch directories over the mirrored ones.
        """
        if not package_update.manager(self._folder):
            if not await dpkg.worked_on(arguments, await self._packages()):
                return
            # The mark comes first: if both nodes are updated at once, neither hands over to the other.
            package_update.begin(self._folder, manager_pid)
            if not self._is_standby():
                await asyncio.to_thread(self._switch_over)
        if self._is_standby():
            for directory in self._config.directories:
                await self._give_scratch(Path(directory.path), guard_mounts.replica_path(self._folder, directory))

    async def after(self, dpkg_pid: int) -> None:
        """End the mirror's package update after the dpkg process `dpkg_pid` has run, and remove the scratch
        directories.

        If there are scratch directories, the module's services are stopped first. Does nothing if no update is marked,
        or if apt still has to configure the application's packages.
        """
        manager_pid = package_update.manager(self._folder)
        if not manager_pid or (manager_pid != dpkg_pid and await dpkg.unfinished(await self._packages())):
            return
        if scratch := list(filter(package_update.is_scratch, self._config.paths)):
            for unit in self._services:  # The package may have started it there.
                await systemd.stop(unit, _STOP_S)
            for path in scratch:
                package_update.drop_scratch(path)
        package_update.end(self._folder)

    async def _packages(self) -> set[str]:
        """Return the packages that bring the module's services, or have files in the mirrored directories."""
        return await dpkg.packages_of(self._services, map(str, self._config.paths))

    def _is_standby(self) -> bool:
        """Return whether this node is the mirror's standby: all its directories are hidden by guard mounts."""
        return all(map(guard_mounts.is_guarded, self._config.paths))

    def _switch_over(self) -> None:
        """Ask farmd to move the mirror's module to its standby, and wait up to `_SWITCHOVER_S` for that.

        Does nothing if the mirror has no module. A refusal is only printed: the package then stops and starts the
        application on this node.
        """
        if not self._config.has_module(self._folder):
            return
        client = Client(timeout_s=_ASK_S)
        try:
            seen = max((event["id"] for event in client.events(after=-1).data["events"]), default=0)
            _print_notice(client.order_module(self._name, "before-update").data["text"])
        except FarmError as error:
            _print_notice(f"{self._name} is updated in place, because it cannot move: {error.cause}")
            return
        deadline_s = time.monotonic() + _SWITCHOVER_S
        while not self._is_standby() and time.monotonic() < deadline_s:
            time.sleep(_POLL_S)
            with suppress(FarmError):
                for event in client.events(after=seen).data["events"]:
                    seen = event["id"]
                    if event["type"] == ModuleEventType.REFUSED and event["data"]["module"] == self._name:
                        _print_notice(event["text"])
                        return
                if client.module(self._name).data["state"] == "ALONE":  # The standby was lost meanwhile.
                    return

    async def _give_scratch(self, path: Path, replica: Path) -> None:
        """Mount a writable scratch directory over the guarded `path`, with the owner and mode of `replica`.

        Settings in /etc are copied, so that dpkg finds its configuration files. Data would not fit.
        """
        if package_update.is_scratch(path):
            return
        notice = (path / guard_mounts.NOTICE).read_text()
        package_update.mount_scratch(self._folder, path)
        (path / guard_mounts.NOTICE).write_text(notice)
        with suppress(OSError):  # Without an agent the replica cannot be read.
            if path.is_relative_to("/etc"):
                await command.run(["cp", "--archive", "--no-target-directory", str(replica), str(path)], "")
            status = await asyncio.to_thread(replica.stat)
            os.chown(path, status.st_uid, status.st_gid)
            shutil.copymode(replica, path)


def _print_notice(text: str) -> None:
    sys.stderr.write(f"farmd: {text}\n")


def _dpkg_call(dpkg_pid: int) -> tuple[list[str], int]:
    """Return the arguments of the process `dpkg_pid`, and the id of the process that lasts as long as the update.

    That is apt, or dpkg itself if an operator has called it.
    """
    arguments = os.fsdecode(Path(f"/proc/{dpkg_pid}/cmdline").read_bytes()).split("\0")[1:-1]
    parent = int(Path(f"/proc/{dpkg_pid}/stat").read_bytes().rpartition(b")")[2].split()[1])
    return arguments, parent if "DPKG_FRONTEND_LOCKED" in os.environ else dpkg_pid


async def _run(moment: str, dpkg_pid: int) -> None:
    """Run the hook `moment`, `before` or `after`, for each mirror of this node. Errors are only printed."""
    arguments, manager_pid = _dpkg_call(dpkg_pid)
    for name in reader.mirror_names(_STATE / "mirrors"):
        try:
            mirror = UpdatedMirror(name)
            await (mirror.before(arguments, manager_pid) if moment == "before" else mirror.after(dpkg_pid))
        except (FarmError, OSError) as error:
            _print_notice(f"mirror {name} cannot follow this update: {reason_and_file(error)}")


if __name__ == "__main__":
    asyncio.run(_run(sys.argv[1], int(sys.argv[2])))
