# SPDX-License-Identifier: Apache-2.0
"""An agent's steps when its server shuts down: it waits for other services, and keeps its last events for farmd.

systemd's `After=` cannot say "stop after all other services, but before the network": a network manager is an ordinary
service itself. So the agent watches systemd's jobs. systemd stops network and disks only when the agent has ended.
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path

from farmd.base import programs
from farmd.base.net.rpc_format import Message
from farmd.base.service_manager import notify_systemd
from farmd.model.runtime.events import MirrorEventType

_POLL_S = 0.2
_ANSWER_S = 20.0
_STOP_S = 60
"""Equals `TimeoutStopSec` of the agent's unit. While the agent waits, it keeps renewing this time limit."""
_LAST_EVENTS = "last-events"
_KEPT = (MirrorEventType.CUT_OFF, MirrorEventType.RESIGNED)
"""The events that are saved. Others would mislead after a boot: farmd would attribute them to the new agent."""
_log = logging.getLogger(__name__)


async def wait_for_other_services(serves: Callable[[], bool]) -> None:
    """Return when systemd has stopped all that it can stop before the mirrors; at once if this is not a shutdown.

    Each service's own time limit bounds the wait. The wait also ends when this node no longer `serves`.
    """
    before: dict[str, bool] = {}
    logged: set[str] = set()
    # Without systemd there is nothing to wait for. If it does not answer, resigning now is better than being killed.
    with suppress(OSError):
        while serves() and "shutdown.target" in (jobs := await asyncio.to_thread(_jobs)):
            notify_systemd(f"EXTEND_TIMEOUT_USEC={_STOP_S * 1_000_000}")
            running = {unit for unit, runs in jobs.items() if runs and not unit.startswith("farm-mirror@")}
            if not running and jobs == before:  # A listing may fall between the end of a job and the start of the next.
                return
            if running - logged:
                _log.info("the node shuts down: this mirror waits for %s to stop", ", ".join(sorted(running - logged)))
            before, logged = jobs, logged | running
            await asyncio.sleep(_POLL_S)


def server_stays_up() -> bool:
    """Return whether systemd says that this is not a shutdown; False if there is no systemd, or it does not answer."""
    with suppress(OSError):
        return "shutdown.target" not in _jobs()
    return False


def _jobs() -> dict[str, bool]:
    """Return the units that systemd has a job for: True if the job runs, False if it waits for another job."""
    command = ["systemctl", "list-jobs", "--full", "--no-legend"]
    listed = programs.run(command, _ANSWER_S).checked()
    return {row[1]: row[-1] == "running" for row in map(str.split, listed.splitlines()) if row[1:]}


def keep_last_events(folder: Path, unheard: Iterable[Message]) -> None:
    """Save the `cut-off` and `resigned` events among `unheard` in `folder`, for the next agent to give to farmd.

    At a shutdown farmd ends before the agent, so it has not received them. Write errors are ignored.
    """
    if kept := [event for event in unheard if event["type"] in _KEPT]:
        with suppress(OSError):  # They are in the log, too.
            (folder / _LAST_EVENTS).write_text(json.dumps(kept))


def take_last_events(folder: Path) -> list[Message]:
    """Return the events that the previous agent saved in `folder`, and delete their file. Empty if none can be read."""
    with suppress(OSError, ValueError):
        text = (folder / _LAST_EVENTS).read_text()
        (folder / _LAST_EVENTS).unlink()
        return list(json.loads(text))
    return []
