# SPDX-License-Identifier: Apache-2.0
"""Finds the services that the kernel does not let run. From outside, such a service looks just like a busy one."""

from __future__ import annotations

import re
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path

from farmd.host import cgroups

SERVICE_GROUPS = ("system.slice", "machine.slice", "farmd")
"""systemd's services, containers, and what modules' scripts have started. People's sessions are left out."""
_OWN_UNIT = re.compile(r"/farm(d|-[^/]*)\.service")
_STUCK_S = 1.0
_THREAD = re.compile(r"^State:\t(.).*^voluntary_ctxt_switches:\t(\d+)", re.MULTILINE | re.DOTALL)


def stalled_groups(top_groups: Iterable[str]) -> list[str]:
    """Return the control groups, in or below `top_groups`, that are frozen or have a thread that cannot run.

    That is a stopped thread, or one that stays for a second in one uninterruptible wait, as for a dead disk or file
    server. It blocks, for that second if a thread is in such a wait. Raises KernelError.
    """
    stalled = set()
    waiting: dict[tuple[str, str], str] = {}
    for group in cgroups.paths_by_id(top_groups).values():
        if _OWN_UNIT.search(group):
            continue
        folder = cgroups.mount() / group.strip("/")
        with suppress(OSError):  # Groups end at any time.
            threads = (folder / "cgroup.threads").read_text().split()
            if threads and "frozen 1" in (folder / "cgroup.events").read_text():
                stalled.add(group)
            for thread in threads:
                state, sleeps = _thread_state(thread)
                if state == "T":
                    stalled.add(group)
                elif state == "D":
                    waiting[thread, sleeps] = group
    return sorted(stalled or _still_waiting(waiting))


def _still_waiting(waiting: Mapping[tuple[str, str], str]) -> set[str]:
    """Sleep for `_STUCK_S`, and return the control groups whose threads are still in the same uninterruptible wait.

    `waiting` maps a thread's id and count of sleeps to its control group. If it is empty, this returns at once.
    """
    if waiting:
        time.sleep(_STUCK_S)
    return {group for (thread, sleeps), group in waiting.items() if _thread_state(thread) == ("D", sleeps)}


def _thread_state(thread: str) -> tuple[str, str]:
    """Return the proc(5) state letter of the thread with the id `thread`, and how often it has gone to sleep.

    Both are empty if the thread has ended.
    """
    with suppress(OSError):
        if match := _THREAD.search(Path("/proc", thread, "status").read_text(errors="replace")):
            return match[1], match[2]
    return "", ""
