# SPDX-License-Identifier: Apache-2.0
"""Loads the release of an application from a `farm-app.toml`: prepare, migrate, restart.

The agent is root, so it only asks systemd to start the launcher. That reads the commands as the application's user.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable
from contextlib import suppress

from farmd.apps import layout, units
from farmd.base.errors import ConfigError, FarmError, reason_and_file
from farmd.base.files.durable import replace_file
from farmd.base.terminal import printable
from farmd.client import Client
from farmd.config.app.reader import parse_app
from farmd.config.app.values import APP_FILE, MIGRATE, PREPARE, WEB
from farmd.config.shared_paths import RELEASE_TIMEOUT_S, SharedPath
from farmd.config.text_file import MAX_BYTES, decode
from farmd.findings.catalogue.releases import RELEASE_COMMAND_FAILED
from farmd.findings.catalogue.sync import SYNC_FAILED
from farmd.host import systemd
from farmd.sync import services, trees
from farmd.sync.manifest import Manifest
from farmd.sync.release_commands import run_shown
from farmd.sync.services import LoadedService

_DAEMON_S = 30.0
_FIRST_START_S = 30.0
_POLL_S = 0.1
_LAST_LINES = 40


def app_text(release: Manifest) -> str:
    """Return the text of the `farm-app.toml` in `release`; "" if it has none. Raises OSError and ConfigError."""
    entry = release.entry(APP_FILE)
    if entry is None or not 0 < entry.size <= MAX_BYTES:
        return ""
    return decode(b"".join(map(release.packs.get, release.blocks(entry))), layout.ROOT / APP_FILE)


def has_migration(release: Manifest) -> bool:
    """Return whether the `farm-app.toml` in `release` has a `migrate` command. Raises OSError."""
    with suppress(ConfigError):
        return bool(parse_app(app_text(release)).migrate)
    return False


def load_application(
    shared: SharedPath, me: str, daemon: Client, report: Callable[..., None], *, migrates: bool, is_tentative: bool
) -> None:
    """Make the application of the path `shared` run its live files on this node, `me`. Raises FarmError.

    Runs `prepare`, with `migrates` also `migrate`, and has the local farmd, `daemon`, restart the processes. `report`
    gets the steps and the output. If the switch `is_tentative`, a first start on this node is awaited, too.
    """
    name = shared.application
    mark = layout.prepared_mark(name)
    if not is_tentative:  # This may be the way back from a broken release.
        _report_last_words(name, daemon, report)
    try:
        if not os.path.lexists(layout.folder(name) / APP_FILE):  # Before the first release, or after its failure.
            mark.unlink(missing_ok=True)
            return
        _await_daemon(shared, me)
        for process in (PREPARE, MIGRATE) if migrates else (PREPARE,):
            _run_once(shared, process, me, report)
        # The ledger is about to say that this node owes no `prepare`, which must hold after a power cut.
        trees.flush_all(layout.folder(name))
        is_first = not mark.exists()
        replace_file(mark, b"")
    except OSError as error:
        raise SYNC_FAILED.error(path=shared.path, me=me, cause=reason_and_file(error)) from error
    if not is_first:
        _restart_processes(name, me, daemon, report)
    elif is_tentative:
        asyncio.run(_await_first_start(name, me))


def _await_daemon(shared: SharedPath, me: str) -> None:
    """Wait until farmd has written the units and the secrets of the application of `shared`. Raises FarmError."""
    until_s = time.monotonic() + _DAEMON_S
    name = shared.application
    for need, path in (("units", layout.template_file(name)), ("secrets", layout.secrets_file(name))):
        while not path.exists():
            if time.monotonic() > until_s:
                raise SYNC_FAILED.error(path=shared.path, me=me, cause=f"this node lacks the application's {need}")
            time.sleep(_POLL_S)


def _run_once(shared: SharedPath, process: str, me: str, report: Callable[..., None]) -> None:
    """Run `prepare` or `migrate` of the application of `shared` in a confined unit. Raises FarmError if it fails."""
    name = shared.application
    timeout_s = shared.releases[0].timeout_s if shared.releases else RELEASE_TIMEOUT_S
    unit = layout.command_unit(name)
    with suppress(FarmError):  # That of an agent that was killed may still run.
        asyncio.run(systemd.stop(unit, timeout_s))
    settings = [*units.service_settings(name), ("RuntimeMaxSec", f"{timeout_s:g}"), ("TimeoutStopSec", "5")]
    argv = ["systemd-run", "--quiet", "--collect", "--wait", "--pipe", f"--unit={unit}"]
    argv += [f"--description=farmd: {process} of the application {name}"]
    argv += [f"--property={key}={value}" for key, value in settings]
    argv += ["--", *units.launcher_argv(name, 0, process)]
    report("command", key=process, user=layout.user(name))
    if cause := run_shown(argv, timeout_s, lambda line: report("output", line=line)):
        with suppress(FarmError):
            asyncio.run(systemd.stop(unit, timeout_s))
        raise RELEASE_COMMAND_FAILED.error(key=process, path=name, me=me, cause=cause)


def _restart_processes(name: str, me: str, daemon: Client, report: Callable[..., None]) -> None:
    """Restart the web process of the application `name`, and the workers that run here. Raises FarmError."""
    workers = asyncio.run(systemd.running(layout.unit(name, "worker-*")))
    processes = [LoadedService(layout.unit(name, WEB), listens=True), *map(LoadedService, workers)]
    report("restarting", units=[process.unit for process in processes])
    services.restart(processes, services.invocations(processes), me, daemon)


async def _await_first_start(name: str, me: str) -> None:
    """Wait until farmd has started the application `name`, and its processes are up. Raises FarmError if one ends.

    If farmd does not start it, the module's checks say why.
    """
    web = layout.unit(name, WEB)
    until_s = time.monotonic() + _FIRST_START_S
    while not (state := await systemd.show(web)).invocation or state.active == "activating":
        if time.monotonic() > until_s:
            return
        await asyncio.sleep(_POLL_S)
    await services.require_start(LoadedService(web, listens=True), state, me)
    for unit in await systemd.running(layout.unit(name, "worker-*"), "running,failed"):
        await services.require_start(LoadedService(unit), await systemd.show(unit), me)


def _report_last_words(name: str, daemon: Client, report: Callable[..., None]) -> None:
    """Report the last lines of each process of the application `name` that has failed, or fails its checks."""
    with suppress(FarmError):
        failed = asyncio.run(systemd.running(layout.unit(name, "worker-*"), "failed"))
        if not daemon.module(name).data["serving"]:
            failed.append(layout.unit(name, WEB))
        for unit in failed:
            invocation = asyncio.run(systemd.show(unit)).invocation
            if invocation and (lines := asyncio.run(systemd.journal_tail(invocation, _LAST_LINES)).splitlines()):
                for line in (f"the last words of {unit}:", *(f"  {line[:500]}" for line in lines)):
                    report("output", line=printable(line))
