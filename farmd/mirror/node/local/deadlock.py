# SPDX-License-Identifier: Apache-2.0
"""Distinguishes a deadlocked data path from one that waits for a slow disk, by what /proc says of its threads.

Some threads take the kernel's requests and the agent's commands. When idle, they wait in read(2), not on a lock.
Without a deadlock, such a thread sleeps on a lock only while another thread works or waits for the peer. The wait for
the peer has a time limit.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from farmd.base.files.handles import scoped

FUSE_THREAD_NAME = "mirror-fuse"
"""The name of the threads that take the kernel's requests (`cext/mirror/device.c`)."""
_AT_WORK = ("R", "D")
"""The states of a thread that computes, and of one that waits for a disk."""
_STATE_BYTES = 100
"""A thread's `stat` has its id, name and state within these."""


def waiting_threads(pid: int) -> list[dict[str, str]]:
    """Return the /proc status fields of each thread of `pid` in uninterruptible sleep. Cheap while there is none."""
    threads = []
    with suppress(OSError):
        for thread in os.listdir(f"/proc/{pid}/task"):
            folder = f"/proc/{pid}/task/{thread}"
            with suppress(OSError), scoped(os.open(f"{folder}/stat", os.O_RDONLY)) as stat:
                if b") D " in os.read(stat, _STATE_BYTES):
                    threads.append(_thread_status(Path(folder)))
    return threads


def _thread_status(thread: Path) -> dict[str, str]:
    """Return the fields of the `status` file in the /proc folder `thread`, by name."""
    return dict(line.split(":\t", 1) for line in (thread / "status").read_text().splitlines() if ":\t" in line)


class DeadlockMonitor:
    """Detects a deadlock in one process by sampling its threads in /proc."""

    def __init__(self, pid: int) -> None:
        self._tasks = Path(f"/proc/{pid}/task")
        self._polls: dict[tuple[str, str], int] = {}
        """For each present sleep on a lock: how many calls of `poll` during that sleep found no thread at work.

        The key is the thread's id and its count of context switches. That count changes when the thread sleeps again.
        """

    def poll(self) -> int:
        """Return for how many seconds the process has looked deadlocked. Call this method once a second.

        Only sleeps of the main thread and the FUSE threads count, and only seconds in which no thread worked.
        """
        sleeps, is_at_work = [], False
        with suppress(OSError):  # A thread has just ended, so the process was not idle: this call counts nothing.
            for thread in self._tasks.iterdir():
                facts = _thread_status(thread)
                is_at_work |= facts["State"].startswith(_AT_WORK)
                serves = facts["Name"] == FUSE_THREAD_NAME or facts["Pid"] == facts["Tgid"]
                if serves and "futex" in (thread / "wchan").read_text():
                    sleeps.append((thread.name, facts["voluntary_ctxt_switches"]))
            self._polls = {sleep: self._polls.get(sleep, 0) + (not is_at_work) for sleep in sleeps}
        return max(self._polls.values(), default=0)
