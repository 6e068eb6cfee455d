# SPDX-License-Identifier: Apache-2.0
"""The times of a calendar expression, such as `daily` or `Mon 03:30 Europe/Berlin`.

systemd reads the expression, but the changes of daylight saving are handled here, by the rules of cron(8). systemd
leaves out a time that the clocks skip, and may name a time twice that they repeat.
"""

from __future__ import annotations

import re
from bisect import bisect_left
from datetime import UTC, datetime, tzinfo
from itertools import takewhile

from farmd.base.findings.catalogue.timers import SCHEDULE_UNREADABLE
from farmd.base.zones import find_zone
from farmd.host import command
from farmd.model import schedules

_ELAPSE = re.compile(r"(?m)^\s*(?:Next elapse|Iter\w*\.? #\d+): \w+ (\d+-\d+-\d+ \d+:\d+:\d+) UTC$")
"""systemd-analyze has no other format for its answer. Later versions write "Iteration" for "Iter."."""
_EVERY_HOUR = re.compile(r"(?m)^\s*Normalized form: .* \*:")
_ANSWER_S = 30.0


async def times_after(schedule: str, after_s: float, count: int) -> list[int]:
    """Return the first times of `schedule` that follow `after_s`, as whole seconds since 1970; none if it has ended.

    There are at most `count`. A schedule that names no time zone is in UTC, so that all nodes agree. Raises FarmError
    if systemd does not understand it.

    A time of day that the clocks skip comes at their change, and one that they repeat counts only the first time. A
    schedule for every hour goes on as the clocks do.
    """
    event, zone_name = schedules.split_zone(schedule)
    zone = find_zone(zone_name)
    if zone is None:  # systemd says what is wrong with an unknown zone.
        event, zone = schedule, UTC
    from_s = int(after_s)
    offset_s = _offset_s(zone, from_s)
    while True:
        clock_times_s, is_hourly = await _ask_systemd(schedule, event, from_s + offset_s, count)
        if not (times_s := [time_s - offset_s for time_s in clock_times_s]):
            return []
        if before_change := _with_offset(zone, offset_s, times_s):
            wanted = [time_s for time_s in before_change if is_hourly or not datetime.fromtimestamp(time_s, zone).fold]
            if wanted:
                return wanted
            from_s = before_change[-1]
            continue
        change_s = _end_of_offset(zone, offset_s, range(from_s + 1, times_s[0] + 1))
        skipped_s = _offset_s(zone, change_s) - offset_s
        if not is_hourly and times_s[0] < change_s + skipped_s:
            return [change_s]
        from_s, offset_s = change_s - 1, offset_s + skipped_s


def _offset_s(zone: tzinfo, time_s: int) -> int:
    offset = datetime.fromtimestamp(time_s, zone).utcoffset()
    return int(offset.total_seconds()) if offset else 0


def _with_offset(zone: tzinfo, offset_s: int, times_s: list[int]) -> list[int]:
    """Return the first of `times_s`, as long as `zone` is `offset_s` ahead of UTC."""
    return list(takewhile(lambda time_s: _offset_s(zone, time_s) == offset_s, times_s))


def _end_of_offset(zone: tzinfo, offset_s: int, span_s: range) -> int:
    """Return the second in `span_s` from which `zone` is no longer `offset_s` ahead of UTC."""
    return span_s[bisect_left(span_s, True, key=lambda time_s: _offset_s(zone, time_s) != offset_s)]


async def _ask_systemd(schedule: str, event: str, after_s: int, count: int) -> tuple[list[int], bool]:
    """Return the times of `event` in UTC, and whether it is for every hour. Errors name the `schedule`."""
    argv = ["env", "TZ=UTC", "LC_ALL=C", "SYSTEMD_COLORS=0", "systemd-analyze", "calendar"]
    argv += [f"--base-time=@{after_s}", f"--iterations={count}", "--", event]
    try:
        end = await command.run(argv, "Install coreutils", _ANSWER_S)
    except TimeoutError:
        raise SCHEDULE_UNREADABLE.error(schedule=schedule, cause="systemd-analyze does not answer") from None
    if end.failure:
        raise SCHEDULE_UNREADABLE.error(schedule=schedule, cause=end.failure)
    times_s = {
        int(datetime.fromisoformat(text).replace(tzinfo=UTC).timestamp()) for text in _ELAPSE.findall(end.output)
    }
    return sorted(time_s for time_s in times_s if time_s > after_s), bool(_EVERY_HOUR.search(end.output))
