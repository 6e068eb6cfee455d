# SPDX-License-Identifier: Apache-2.0
"""Notices that a node's disk hangs. Such a disk reports no error, so both nodes still say "in sync".

The agent only looks at the data path's threads in /proc, so no write becomes slower. The status shows a hanging disk
soon. The core hands over later (`MirrorConfig.handover_s`), because a disk may answer again: it may only be frozen for
a snapshot, or multipath may be switching to another route to it.

A data path cannot end while one of its threads waits for a disk. So a primary that steps down meanwhile kills the
data path, and does not wait. The disk counts as hanging until that process is gone: its last system calls may still
change the replica.
"""

from __future__ import annotations

import asyncio

from farmd.mirror.node.agent import Agent
from farmd.mirror.node.local.deadlock import FUSE_THREAD_NAME, waiting_threads
from farmd.mirror.protocol.events import DiskHangs

HANG_PEER_TIMEOUTS = 3
"""A disk counts as hanging after this many `peer_timeout_s`, or after half of the time until the handover."""


class DiskWaits:
    """Counts how long each thread of a process has waited for a disk without waking up."""

    def __init__(self) -> None:
        self._waited_s: dict[tuple[str, str, str], int] = {}
        """Seconds waited, by thread name, id and count of context switches. So a thread that wakes up starts at 0."""

    def poll(self, threads: list[dict[str, str]]) -> None:
        """Add a second to the wait of each of `threads` that still sleeps on a disk. Call this method once a second.

        Each thread is given as the fields of its status file in /proc. Threads that have woken up are forgotten.
        """
        waiting = (thread for thread in threads if thread["State"].startswith("D"))
        waits = ((thread["Name"], thread["Pid"], thread["voluntary_ctxt_switches"]) for thread in waiting)
        self._waited_s = {wait: self._waited_s.get(wait, -1) + 1 for wait in waits}

    def stuck(self, limit_s: float) -> set[str]:
        """Return the names of the threads that have waited for a disk for `limit_s` or longer."""
        return {name for (name, _, _), waited_s in self._waited_s.items() if waited_s >= limit_s}


async def watch_for_hanging_disk(agent: Agent) -> None:
    """Check every second, for ever, whether threads of the primary's data path are stuck on a disk.

    Sets `agent.hanging_disk` and `agent.primary.is_stuck`, and posts `DiskHangs` to the state machine during a hang and
    once at its end.
    """
    waits, primary = DiskWaits(), agent.primary
    while True:
        await asyncio.sleep(1)
        limit_s = min(HANG_PEER_TIMEOUTS * agent.config.peer_timeout_s, agent.config.handover_s / 2)
        if primary.has_unreaped_data_path:
            continue
        waits.poll(waiting_threads(primary.data_path_pid) if primary.data_path_pid else [])
        stuck, was_hanging = waits.stuck(limit_s), bool(agent.hanging_disk)
        primary.is_stuck, agent.hanging_disk = bool(stuck), _describe_hang(agent, stuck, limit_s) if stuck else ""
        if stuck or was_hanging:
            is_overdue = bool(waits.stuck(agent.config.handover_s))
            agent.post(DiskHangs(agent.hanging_disk, is_overdue))


async def watch_for_hanging_receiver(agent: Agent) -> None:
    """Check every second, for ever, whether the standby's receiving process is stuck on a disk.

    Sets `agent.receiver_hang`, for the status of both nodes.

    The core cannot report this hang: once the primary has gone on alone, the agent's loop waits for the receiving
    process to end (`SecondarySide.stop`). So `FailoverCheck` notifies the peer.
    """
    waits, limit_s = DiskWaits(), HANG_PEER_TIMEOUTS * agent.config.peer_timeout_s
    while True:
        await asyncio.sleep(1)
        child = agent.secondary.last_child
        waits.poll(waiting_threads(child.pid) if child and not child.is_reaped else [])
        stuck = waits.stuck(limit_s)
        agent.receiver_hang = _describe_hang(agent, stuck, limit_s) if stuck else ""


def _describe_hang(agent: Agent, stuck: set[str], limit_s: float) -> str:
    places = list(agent.config.paths)
    if stuck != {FUSE_THREAD_NAME}:  # The other threads sync the replica, or write the activity log.
        places.append(agent.folder)
    return f"the disk of {' or '.join(map(str, places))} hangs: an operation has waited for it for over {limit_s:g} s"
