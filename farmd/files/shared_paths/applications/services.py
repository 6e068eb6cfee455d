# SPDX-License-Identifier: Apache-2.0
"""Finds the systemd services that run from a folder, and restarts them, so that they load its new files.

A reload would not do. Node.js has none, and gunicorn's returns while the old workers still answer.
"""

from __future__ import annotations

import asyncio
import os
import re
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from fnmatch import fnmatch
from pathlib import Path

from farmd.base.errors import DaemonUnreachable, FarmError, NotFound
from farmd.base.findings.catalogue.releases import RELEASE_DOES_NOT_START
from farmd.client import Client
from farmd.files.shared_paths.sandbox import in_thread
from farmd.host import cgroups, processes, systemd
from farmd.model.rolling import START_S

_NEVER = ("nginx", "openresty", "apache2", "httpd", "haproxy", "caddy", "*php*-fpm*", "farmd", "farm-*")
"""These read a site's files for each request, or load them in the path's `reload_command`."""
_SETTINGS = Path("/etc")
"""A service that names a file there has its settings in it, and not its code."""
_PROPERTIES = (
    *("Id", "Type", "Transient", "ActiveState", "UnitFileState"),
    *("MainPID", "ControlGroup", "WorkingDirectory", "ExecStart", "ExecStop"),
)
_PATH = re.compile(r"(?<![\w./])/[^\s\0'\";:]+")
STAYS_S = 1.0
"""A program that cannot load its code mostly ends within this time."""
_LOADS_S = 10.0
_BUSY_NS = 30_000_000
"""A program that uses less processor time than this within `STAYS_S` pauses."""
_POLL_S = 0.05


@dataclass(frozen=True, slots=True)
class LoadedService:
    """A service that has code of a shared path in its memory."""

    unit: str
    listens: bool = False
    """It has had a listening socket, so it has started when it has one again."""
    has_page: bool = False
    """The caller asks for its page, which tells sooner than `STAYS_S` that it has loaded its code."""


def running_from(top: Path, folders: Sequence[Path]) -> list[LoadedService]:
    """Return the running systemd services whose code is in one of `folders`, which lie in the shared path `top`.

    Enabled services that have failed count too; web servers and PHP-FPM do not. The result is empty for a path in /etc,
    and without systemd. Raises FarmError.
    """
    if not folders or top.is_relative_to(_SETTINGS) or not systemd.present():
        return []
    real_top = Path(os.path.realpath(top))
    folders = [*folders, *(real_top / folder.relative_to(top) for folder in folders)]
    loaded = []
    for service in asyncio.run(systemd.services(_PROPERTIES)):
        unit = service["Id"].removesuffix(".service")
        if not _should_run(service) or any(fnmatch(unit, pattern) for pattern in _NEVER):
            continue
        places = [
            place for place in _paths_named_by(service) if place.is_relative_to(top) or place.is_relative_to(real_top)
        ]
        if any(place.is_relative_to(folder) or folder.is_relative_to(place) for place in places for folder in folders):
            loaded.append(LoadedService(unit, _listens(service["ControlGroup"])))
    return loaded


def _should_run(service: dict[str, str]) -> bool:
    """Return whether the systemd `service` runs permanently, or would if its code worked.

    A one-off job does not count, and is left to finish: it may be this deployment's. One that has ended and has a
    command to stop it is no job: it has started something elsewhere, as `docker compose up -d` does.
    """
    if service["Transient"] == "yes":
        return False
    if service["Type"] == "oneshot":
        return service["ActiveState"] == "active" and bool(service["ExecStop"])
    if service["ActiveState"] == "failed":
        return service["UnitFileState"] == "enabled"
    return service["ActiveState"] in ("active", "activating", "reloading")


def _paths_named_by(service: dict[str, str]) -> list[Path]:
    """Return the paths that the unit of `service` and its main process refer to, also with links resolved.

    Its other processes do not count: they may be anybody's shell or job.
    """
    texts = [service["WorkingDirectory"], service["ExecStart"]]
    with suppress(OSError):
        texts.append(os.readlink(f"/proc/{service['MainPID']}/cwd"))
        texts.append(os.readlink(f"/proc/{service['MainPID']}/exe"))
        texts.append(Path(f"/proc/{service['MainPID']}/cmdline").read_text(errors="replace"))
    places = []
    for text in texts:
        for named in _PATH.findall(text):
            places += [Path(named), Path(os.path.realpath(named))]
    return places


def _listens(cgroup: str) -> bool:
    if not cgroup:
        return False
    return any(map(processes.listens, cgroups.processes_in(cgroups.mount() / cgroup.strip("/"))))


def _used_ns(cgroup: str) -> int:
    """Return the processor time that the control group `cgroup` has used; 0 if that is not known."""
    with suppress(OSError):
        if match := re.search(r"usage_usec (\d+)", (cgroups.mount() / cgroup.strip("/") / "cpu.stat").read_text()):
            return int(match[1]) * 1000 if cgroup else 0
    return 0


def invocations(services: Sequence[LoadedService]) -> dict[str, str]:
    """Return systemd's invocation id, which identifies the last start, for each of `services`. Raises FarmError."""
    return {service.unit: asyncio.run(systemd.show(service.unit)).invocation for service in services}


def restart(services: Sequence[LoadedService], outdated: dict[str, str], me: str, daemon: Client) -> None:
    """Restart in parallel the `services` that are stopped or still run their old code, and wait until all are up.

    `outdated` has each unit's invocation id from before the reload command, as `invocations` returns it. Raises
    FarmError, which names this node as `me`, if one does not start. The local farmd, `daemon`, restarts the services of
    modules.
    """

    async def restart_all() -> None:
        """Restart all services in parallel, and raise the first failure after all have finished."""
        restarts = (_restart(service, outdated[service.unit], me, daemon) for service in services)
        for failure in await asyncio.gather(*restarts, return_exceptions=True):
            if failure is not None:
                raise failure

    if services:
        asyncio.run(restart_all())


async def _restart(service: LoadedService, outdated: str, me: str, daemon: Client) -> None:
    """Restart `service` unless it runs with another invocation id than `outdated`, and wait until it is up.

    Raises FarmError if it does not start.
    """
    unit = service.unit
    try:
        state = await systemd.show(unit)
        if state.invocation == outdated or not state.runs:
            if not await _restart_supervised(unit, daemon):
                return
            state = await systemd.show(unit)
    except FarmError as error:
        raise RELEASE_DOES_NOT_START.error(unit=unit, me=me, cause=error.cause) from error
    await require_start(service, state, me)


async def require_start(service: LoadedService, state: systemd.UnitState, me: str) -> None:
    """Wait until `service`, which was just started and is in `state`, is up. Raises FarmError if it ends on `me`."""
    if not (state.runs and await _comes_up(service, state)):
        cause = await systemd.last_words(state.invocation) or "it has ended right after its start"
        raise RELEASE_DOES_NOT_START.error(unit=service.unit, me=me, cause=cause)


async def _restart_supervised(unit: str, daemon: Client) -> bool:
    """Restart `unit` through the supervisor of its module, which would else take a slow stop for a failure.

    Return False if the module does not run on this node, so that the unit stays stopped. Raises FarmError.
    """
    try:
        # Not `asyncio.to_thread`, whose few threads would make the services wait for each other.
        return (await asyncio.wrap_future(in_thread(lambda: daemon.restart_unit(unit)))).data["accepted"]
    except (NotFound, DaemonUnreachable):  # Nothing supervises it now.
        await systemd.restart(unit)
        return True


async def _comes_up(service: LoadedService, state: systemd.UnitState) -> bool:
    """Wait until the restarted `service` has stayed up and listens again. Return False if its process ends.

    A service that is slow to listen is left to the module's checks. One that never listens, such as a worker, has
    loaded its code when it pauses, or else after `_LOADS_S`.
    """
    began_s = busy_s = time.monotonic()
    used_ns = 0
    while not state.main_pid or processes.find(state.main_pid):
        waited_s = time.monotonic() - began_s
        if service.listens:
            if waited_s >= START_S or ((service.has_page or waited_s >= STAYS_S) and _listens(state.cgroup)):
                return True
        elif waited_s >= _LOADS_S or time.monotonic() - busy_s >= STAYS_S:
            return True
        elif (now_used_ns := _used_ns(state.cgroup)) - used_ns > _BUSY_NS:
            used_ns, busy_s = now_used_ns, time.monotonic()
        await asyncio.sleep(_POLL_S)
    return False
