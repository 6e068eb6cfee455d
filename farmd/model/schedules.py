# SPDX-License-Identifier: Apache-2.0
"""The time zone in a timer's schedule. Pure.

A stored schedule without a zone is in UTC, so that all nodes agree. A schedule that is written without a zone gets the
zone of the node that takes the change.
"""

from __future__ import annotations

UTC = "UTC"


def split_zone(schedule: str) -> tuple[str, str]:
    """Return the calendar event `schedule` without its time zone, and that zone or ""."""
    words = schedule.split()
    # A weekday or a word such as `daily` can only come first. Dates and times begin with no letter.
    if len(words) > 1 and words[-1][0].isalpha():
        return " ".join(words[:-1]), words[-1]
    return " ".join(words), ""


def is_unchanged(written: str, stored: str) -> bool:
    """Return whether the schedule `written` only repeats the `stored` one, with or without its zone."""
    return " ".join(written.split()) in (" ".join(stored.split()), split_zone(stored)[0])


def with_zone(written: str, stored: str, local_zone: str) -> str:
    """Return what to store for a timer's schedule `written`. `stored` is its present one; "" if the timer is new."""
    event, zone = split_zone(written)
    if zone:
        return written
    if is_unchanged(written, stored):
        return stored
    return written if local_zone == UTC else f"{event} {local_zone}"
