# SPDX-License-Identifier: Apache-2.0
"""Tells people that a primary's disk hangs. Such a disk reports no error, so both nodes still say "in sync".

The agent only looks at the data path's threads in /proc, which costs a write nothing. It does not hand over: it cannot
tell a hanging disk from an overloaded one, and a data path cannot end while one of its threads waits for a disk.
"""

from __future__ import annotations

import asyncio
import logging

from farmd.mirror.node.agent import Agent
from farmd.mirror.node.deadlock import SERVING, threads_of
from farmd.mirror.protocol.commands import MirrorEventType, PublishEvent

_PEER_TIMEOUTS = 3
"""A disk hangs after this many `peer_timeout_s`. A primary gives its peer's disk as long."""
_log = logging.getLogger(__name__)


class DiskWaits:
    """Counts how long each thread of a process has waited for a disk without waking up."""

    def __init__(self) -> None:
        self._looks: dict[tuple[str, str, str], int] = {}
        """By the thread's name, id and count of context switches. A disk that answers changes that count."""

    def look(self, threads: list[dict[str, str]], limit_s: float) -> set[str]:
        """Call this once a second. Returns the names of the threads that have waited for `limit_s` or longer."""
        waiting = (each for each in threads if each["State"].startswith("D"))
        waits = ((each["Name"], each["Pid"], each["voluntary_ctxt_switches"]) for each in waiting)
        self._looks = {wait: self._looks.get(wait, -1) + 1 for wait in waits}
        return {name for (name, _, _), waited_s in self._looks.items() if waited_s >= limit_s}


async def watch_for_hanging_disk(agent: Agent) -> None:
    """Keep `agent.hanging_disk` true, and publish an event when a hang begins and when it ends."""
    waits, limit_s = DiskWaits(), _PEER_TIMEOUTS * agent.config.peer_timeout_s
    while True:
        await asyncio.sleep(1)
        pid = agent.primary.data_path_pid
        stuck = waits.look(threads_of(pid) if pid else [], limit_s)
        before, agent.hanging_disk = agent.hanging_disk, _cause(agent, stuck, limit_s) if stuck else ""
        if stuck and not before:
            agent.publish_event(PublishEvent(MirrorEventType.DISK_HANGS, agent.hanging_disk, {}), _log_in_a_thread)
        elif before and not stuck and pid:
            agent.publish_event(PublishEvent(MirrorEventType.DISK_ANSWERS, "this node's disk answers again", {}))


def _log_in_a_thread(form: str, *values: object) -> None:
    """The log may be a file on the hanging disk. If the agent's loop waited for it, `status` would get no answer."""
    asyncio.get_running_loop().run_in_executor(None, lambda: _log.warning(form, *values))


def _cause(agent: Agent, stuck: set[str], limit_s: float) -> str:
    places = list(agent.config.paths)
    if stuck != {SERVING}:  # The other threads sync the copy, or write the activity log.
        places.append(agent.folder)
    return f"the disk of {' or '.join(map(str, places))} hangs: an operation has waited for it for over {limit_s:g} s"
