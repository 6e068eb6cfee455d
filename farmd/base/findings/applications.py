# SPDX-License-Identifier: Apache-2.0
"""Describes an application's release, workers and timers, in the same words for `status`, `top` and the console."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime
from typing import TYPE_CHECKING

from farmd.base.phrases import duration, some_of
from farmd.base.terminal import printable_line
from farmd.model import schedules

if TYPE_CHECKING:
    from farmd.model.answers import ApplicationData, TimerData

_RUN_WORDS = {"running": "runs, due", "cut-off": "was cut off", "missed": "was missed"}


def application_facts(application: ApplicationData, now: str) -> Iterator[tuple[str, str]]:
    """Yield (label, text) pairs about the release, each worker and each timer of `application`.

    Times are counted from `now` (RFC 3339).
    """
    if release := application["release"]:
        note = f' "{printable_line(release["note"])}"' if release["note"] else ""
        by = f" by {printable_line(release['by'])}" if release["by"] else ""
        yield "release", f"{release['version']}{note}, {_from_now(release['at'], now)}{by}"
    else:
        yield "release", "none yet"
    for worker, nodes in application["workers"].items():
        yield f"worker {worker}", f"on {some_of(nodes)}" if nodes else "runs nowhere"
    for timer in application["timers"]:
        yield f"timer {timer['name']}", timer_summary(timer, now)


def timer_summary(timer: TimerData, now: str) -> str:
    """Describe the last and the next run of `timer`, counted from `now` (RFC 3339)."""
    past = "has not run yet"
    if last := timer["last"]:
        place = "" if last["state"] == "missed" else f" on {last['node']}"
        past = f"{_RUN_WORDS.get(last['state'], last['state'])} {_from_now(last['due'], now)}{place}"
    event, zone = schedules.split_zone(timer["schedule"])
    schedule = printable_line(f"{event} {zone or schedules.UTC}")
    if timer["next"] is None:
        return f"{past}, no further run ({schedule})"
    is_late = datetime.fromisoformat(timer["next"]) <= datetime.fromisoformat(now)
    return f"{past}, next {'was due ' * is_late}{_from_now(timer['next'], now)} ({schedule})"


def _from_now(at: str, now: str) -> str:
    """Return a phrase such as "5s ago" or "in 3h10m" for the moment `at`."""
    ahead_s = (datetime.fromisoformat(at) - datetime.fromisoformat(now)).total_seconds()
    span = duration(round(abs(ahead_s)))
    return f"in {span}" if ahead_s > 0 else f"{span} ago"
