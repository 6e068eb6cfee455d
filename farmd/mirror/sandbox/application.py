# SPDX-License-Identifier: Apache-2.0
"""Starts an application's units in the sandbox, and waits until it answers as its clients expect."""

from __future__ import annotations

import asyncio
import json
import os
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path

from farmd.base import programs
from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.trials import SANDBOX_WITHOUT_SYSTEMD
from farmd.base.phrases import duration
from farmd.host import cgroups, systemd
from farmd.host.net.listeners import is_served
from farmd.mirror.sandbox import files, units
from farmd.mirror.sandbox.job import SandboxApplication
from farmd.model.network.rules import at_port
from farmd.modules.checks.kinds import poll_once
from farmd.modules.checks.probe import CheckContext, CheckFailed

_BOOT_S = 60.0
_START_S = 3600.0
"""For a unit without a time limit of its own."""
_POLL_S = 0.3
_STAYS_S = 1.0
"""An application must still run this long after its first answer. Some open their port before their data."""
_TAIL_BYTES = 64 * 1024


async def start(application: SandboxApplication, within_s: float) -> str:
    """Start the application's services, wait up to `within_s` until its checks pass, and return their answers as text.

    Raises CheckFailed if a service does not start, stops again, or does not answer in time. Raises FarmError if the
    sandbox's systemd does not come up.
    """
    await _wait_for_systemd()
    for unit in application.services:
        try:
            end = await programs.run_async(["systemctl", "start", "--", unit], _START_S)
        except TimeoutError:
            raise CheckFailed(f"{unit} has not started within {duration(_START_S)}") from None
        if end.failure:
            raise CheckFailed(f"{unit} {(await systemd.show(unit)).why_not_running}")
    now_s = asyncio.get_running_loop().time
    until_s = now_s() + within_s
    while True:
        await _check_running(application)
        try:
            answer = await _run_checks(application)
            break
        except CheckFailed:
            if now_s() > until_s:
                raise
        await asyncio.sleep(_POLL_S)
    await asyncio.sleep(_STAYS_S)
    await _check_running(application)
    return answer


async def _wait_for_systemd() -> None:
    """Wait until the sandbox's systemd has started its journal. Raises FarmError after `_BOOT_S`."""
    with suppress(TimeoutError):
        async with asyncio.timeout(_BOOT_S):
            while True:
                await asyncio.sleep(_POLL_S)
                with suppress(FarmError):
                    if (await systemd.show(units.JOURNAL)).runs:
                        return
    raise SANDBOX_WITHOUT_SYSTEMD.error(within_s=_BOOT_S)


async def _check_running(application: SandboxApplication) -> None:
    """Raise CheckFailed if a service of `application` has stopped, or if its processes and a port are gone.

    The unit of an init script stays active without a process.
    """
    states = {unit: await systemd.show(unit) for unit in application.units}
    for unit in application.services:
        if not states[unit].runs:
            raise CheckFailed(f"{unit} {states[unit].why_not_running}")
    groups = (cgroups.mount() / state.cgroup.lstrip("/") for state in states.values() if state.cgroup)
    if not any(map(cgroups.processes_in, groups)) and (port := _closed_port(application)):
        raise CheckFailed(f"its processes have ended, and nothing listens on {port}")


def _closed_port(application: SandboxApplication) -> str:
    """Return the application's first port on which nothing listens, as `address:port/protocol`; "" if none."""
    for protocol, host, port in application.ports:
        if not is_served(protocol, ip_address(host), range(port, port + 1)):
            return f"{at_port(ip_address(host), port)}/{protocol}"
    return ""


async def _run_checks(application: SandboxApplication) -> str:
    """Run the application's checks once, and return their answers as text. Raises CheckFailed."""
    # Connect only to open ports: a refused connection would count as the application's (`has_called_in_vain`).
    if port := _closed_port(application):
        raise CheckFailed(f"nothing listens on {port}")
    context = CheckContext(reached=lambda host: application.reached.get(host, host))
    answers = [await poll_once(check, context) for check in application.checks]
    return ", ".join(answers) or ("it listens on its ports" if application.ports else "it runs")


def recent_log_lines() -> tuple[list[str], list[str]]:
    """Return the last lines that the application has logged, and systemd's own errors."""
    programs.run(["journalctl", "--sync"], _BOOT_S)
    journal = programs.run(["journalctl", "--quiet", "--all", "--output=json", "--lines=500"], _BOOT_S)
    application_lines: list[str] = []
    of_systemd: list[str] = []
    for entry in map(json.loads, filter(None, journal.output.split("\n"))):
        message = entry.get("MESSAGE") or ""
        lines = (message if isinstance(message, str) else bytes(message).decode(errors="replace")).splitlines()
        if entry.get("_PID") == "1":
            of_systemd += lines if entry.get("PRIORITY", "") <= "4" else []
        elif entry.get("_TRANSPORT") != "driver":
            application_lines += lines
    for folder, subfolders, names in os.walk(files.LOGS):
        subfolders[:] = [subfolder for subfolder in subfolders if not os.path.ismount(Path(folder, subfolder))]
        application_lines += [line for name in names for line in tail(Path(folder, name))]
    return application_lines, of_systemd


def tail(log: Path) -> list[str]:
    """Return the last lines of the text file `log`; [] if it is binary or cannot be read."""
    with suppress(OSError), open(os.open(log, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
        file.seek(max(0, os.fstat(file.fileno()).st_size - _TAIL_BYTES))
        if b"\0" not in (data := file.read(_TAIL_BYTES)):
            return data.decode(errors="replace").strip().splitlines()
    return []
