# SPDX-License-Identifier: Apache-2.0
"""Runs the commands of an application from a `farm-app.toml`: prepare, migrate, and the restart.

The agent is root, so it only asks systemd to start the launcher. That reads the commands as the application's user.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from pathlib import Path

from farmd.base.errors import FarmError, reason_and_file
from farmd.base.files.durable import replace_file
from farmd.base.findings.catalogue.application_data import DATA_HAVE_MOVED
from farmd.base.findings.catalogue.releases import RELEASE_COMMAND_FAILED
from farmd.base.findings.catalogue.sync import SYNC_FAILED
from farmd.base.terminal import printable
from farmd.client import Client
from farmd.config.app.values import APP_FILE, MIGRATE, PREPARE, WEB
from farmd.config.shared_paths import RELEASE_TIMEOUT_S, SharedPath
from farmd.files.shared_paths.applications import services
from farmd.files.shared_paths.applications.application_data import add_strays
from farmd.files.shared_paths.applications.application_refusals import is_confined, refusal_error, refused_since_prepare
from farmd.files.shared_paths.applications.release_commands import run_shown
from farmd.files.shared_paths.applications.services import LoadedService
from farmd.host import datafolders, systemd
from farmd.modules.apps import layout, units
from farmd.modules.apps.data_links import is_mounted_writable
from farmd.modules.apps.launch import UNLINK
from farmd.modules.apps.refused_writes import refused_places

_DAEMON_S = 30.0
_FIRST_START_S = 30.0
_ANSWER_S = 10.0
_POLL_S = 0.1
_LAST_LINES = 40
_BESIDE_THE_LIVE_RELEASE = (("CPUWeight", "20"), ("OOMScoreAdjust", "500"))
"""All nodes build at once while they serve. If memory runs out, the build ends, and not the site."""


def prepare_build(
    shared: SharedPath,
    me: str,
    daemon: Client,
    digest: Callable[[bytes], str],
    build: Path,
    report: Callable[..., None],
) -> str:
    """Run `prepare` in the folders of `build` on this node, `me`, and return its `build_settings`. Raises FarmError."""
    name = shared.application
    if not os.path.lexists(build / layout.RELEASE_PART / APP_FILE):
        return build_settings(name, digest)
    _await_daemon(shared, me)
    _await_packages(daemon)
    baked_in = build_settings(name, digest)
    settings = [*units.build_settings(name, build), *_BESIDE_THE_LIVE_RELEASE]
    if shared.has_data:  # It runs on all nodes, and must work alike where the data are not.
        settings.append(("TemporaryFileSystem", f"{layout.data_folder(name)}:mode=0777"))
    _run_once(shared, PREPARE, me, report, more_settings=settings)
    return baked_in


def build_settings(name: str, digest: Callable[[bytes], str]) -> str:
    """Return the `digest` of what a build of the application `name` depends on, besides its release."""
    texts = []
    for path in (layout.secrets_file(name), Path("/etc/os-release")):
        with suppress(FileNotFoundError):
            texts.append(path.read_bytes())
    return digest(b"".join(texts))


def load_application(
    shared: SharedPath, me: str, daemon: Client, report: Callable[..., None], *, migrates: bool, is_tentative: bool
) -> None:
    """Make the application of the path `shared` run its live build on this node, `me`. Raises FarmError.

    With `migrates` it runs `migrate`. Then the local farmd, `daemon`, restarts the processes. `report` gets the steps
    and the output. If the switch `is_tentative`, a first start on this node is awaited, too.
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
        if migrates:
            _take_data(shared, me)
            _run_once(shared, MIGRATE, me, report)
        is_first = not mark.exists()
        replace_file(mark, b"")
    except OSError as error:
        raise SYNC_FAILED.error(path=shared.path, me=me, cause=reason_and_file(error)) from error
    try:
        if shared.has_data and not is_mounted_writable(layout.data_folder(name)):
            return  # It runs on another node.
        if not is_first:
            _restart_processes(name, me, daemon, report, awaits_page=is_tentative)
        elif is_tentative:
            asyncio.run(_await_first_start(name, me))
        if shared.has_data and is_tentative:
            # No other node serves it, so the way back must not wait until the checks have had all their time.
            _await_answer(name, me, daemon, _ANSWER_S)
        elif is_tentative and not is_first:
            _await_answer(name, me, daemon, services.STAYS_S)
    except FarmError as error:
        if is_confined(name) and (refused := refused_since_prepare(name)):
            raise refusal_error(name, refused) from error
        raise


def report_refused_writes(name: str, report: Callable[..., None]) -> None:
    """Report the writes that the live release of the application `name` was refused on this node, if it logs any."""
    if is_confined(name):
        _report_refusal(name, refused_since_prepare(name), report)


def unlink_uploads(shared: SharedPath, folders: Sequence[str], me: str) -> None:
    """Turn the links `folders`, which a failed release has made, into plain folders again. Raises FarmError."""
    _run_once(shared, UNLINK, me, lambda *_, **__: None, ["--", *folders])
    with suppress(OSError):
        add_strays(layout.folder(shared.application), folders)


def _report_refusal(name: str, refused: Collection[str], report: Callable[..., None]) -> None:
    if refused:
        error = refusal_error(name, refused)
        report("write-refused", cause=error.cause, next_step=error.next_step)


def _await_daemon(shared: SharedPath, me: str) -> None:
    """Wait until farmd has written the units and the secrets of the application of `shared`. Raises FarmError."""
    until_s = time.monotonic() + _DAEMON_S
    name = shared.application
    for need, path in (("units", layout.template_file(name)), ("secrets", layout.secrets_file(name))):
        while not path.exists():
            if time.monotonic() > until_s:
                raise SYNC_FAILED.error(path=shared.path, me=me, cause=f"this node lacks the application's {need}")
            time.sleep(_POLL_S)


def _await_packages(daemon: Client) -> None:
    """Wait while farmd installs packages, as on a node that has just joined. If that fails, `prepare` tries anyway."""
    until_s = time.monotonic() + RELEASE_TIMEOUT_S
    with suppress(FarmError):
        while daemon.lacking_packages().data["is_installing"] and time.monotonic() < until_s:
            time.sleep(5 * _POLL_S)


def _take_data(shared: SharedPath, me: str) -> None:
    """Give the application of `shared` the files in its mirror, if it has one. Raises FarmError on a standby."""
    name = shared.application
    if not shared.has_data:
        return
    if not is_mounted_writable(layout.data_folder(name)):
        raise DATA_HAVE_MOVED.error(application=name, me=me)
    datafolders.assign(layout.user(name), str(layout.data_folder(name)))


def _run_once(
    shared: SharedPath,
    process: str,
    me: str,
    report: Callable[..., None],
    arguments: Sequence[str] = (),
    more_settings: Sequence[tuple[str, str]] = (),
) -> None:
    """Run a `process` such as `migrate` of the application of `shared` in a unit. Raises FarmError if it fails."""
    name = shared.application
    timeout_s = shared.releases[0].timeout_s if shared.releases else RELEASE_TIMEOUT_S
    unit = layout.prepare_unit(name) if process == PREPARE else layout.command_unit(name)
    with suppress(FarmError):  # That of a killed agent, or of a cancelled deployment, may still run.
        asyncio.run(systemd.stop(unit, timeout_s))
    settings = [*units.service_settings(name), ("RuntimeMaxSec", f"{timeout_s:g}"), ("TimeoutStopSec", "5")]
    argv = ["systemd-run", "--quiet", "--collect", "--wait", "--pipe", f"--unit={unit}"]
    argv += [f"--description=farmd: {process} of the application {name}"]
    argv += [f"--property={key}={value}" for key, value in (*settings, *more_settings)]
    argv += ["--", *units.launcher_argv(name, 0, process), *arguments]
    report("command", key=process, user=layout.user(name))
    refused: set[str] = set()

    def show(line: str) -> None:
        report("output", line=line)
        if process == MIGRATE and is_confined(name):
            refused.update(refused_places([line], layout.folder(name)))

    if cause := run_shown(argv, timeout_s, show):
        if refused:
            raise refusal_error(name, refused)
        raise RELEASE_COMMAND_FAILED.error(key=process, path=name, me=me, cause=cause)
    _report_refusal(name, refused, report)


def _restart_processes(name: str, me: str, daemon: Client, report: Callable[..., None], *, awaits_page: bool) -> None:
    """Restart the web process of the application `name`, and the workers that run here. Raises FarmError."""
    workers = asyncio.run(systemd.running(layout.unit(name, "worker-*")))
    web = LoadedService(layout.unit(name, WEB), listens=True, has_page=awaits_page)
    processes = [web, *map(LoadedService, workers)]
    report("restarting", units=[process.unit for process in processes])
    services.restart(processes, services.invocations(processes), me, daemon)


def _await_answer(name: str, me: str, daemon: Client, within_s: float) -> None:
    """Wait a while until the application `name` passes its checks here. Raises FarmError if its web process ends."""
    web = layout.unit(name, WEB)
    until_s = time.monotonic() + within_s
    while time.monotonic() < until_s:
        if (state := asyncio.run(systemd.show(web))).active == "failed":
            asyncio.run(services.require_start(LoadedService(web), state, me))
        with suppress(FarmError):  # The deployment asks again.
            if all(check["passes"] for check in daemon.run_checks(modules=[name]).data["checks"]):
                return
        time.sleep(_POLL_S)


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
    with suppress(FarmError):
        failed = asyncio.run(systemd.running(layout.unit(name, "worker-*"), "failed"))
        if not daemon.module(name).data["serving"]:
            failed.append(layout.unit(name, WEB))
        for unit in failed:
            invocation = asyncio.run(systemd.show(unit)).invocation
            if invocation and (lines := asyncio.run(systemd.journal_tail(invocation, _LAST_LINES)).splitlines()):
                for line in (f"the last words of {unit}:", *(f"  {line[:500]}" for line in lines)):
                    report("output", line=printable(line))
