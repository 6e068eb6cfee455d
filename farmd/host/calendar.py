# SPDX-License-Identifier: Apache-2.0
"""Asks systemd for the times of a calendar expression, such as `daily` or `Mon 03:30 Europe/Berlin`."""

from __future__ import annotations

import re
from datetime import UTC, datetime

from farmd.findings.catalogue.timers import SCHEDULE_UNREADABLE
from farmd.host import command

_ELAPSE = re.compile(r"(?m)^\s*(?:Next elapse|Iter\w*\.? #\d+): \w+ (\d+-\d+-\d+ \d+:\d+:\d+) UTC$")
"""systemd-analyze has no other format for its answer. Later versions write "Iteration" for "Iter."."""
_ANSWER_S = 30.0


async def times_after(schedule: str, after_s: float, count: int) -> list[int]:
    """Return the first `count` times of `schedule` that follow `after_s`, as whole seconds since 1970.

    A schedule that names no time zone is in UTC, so that all nodes agree. The result is shorter if the schedule ends,
    or has fractions of seconds. Raises FarmError if systemd does not understand it.
    """
    argv = ["env", "TZ=UTC", "LC_ALL=C", "SYSTEMD_COLORS=0", "systemd-analyze", "calendar"]
    argv += [f"--base-time=@{int(after_s)}", f"--iterations={count}", "--", schedule]
    try:
        end = await command.run(argv, "Install coreutils", _ANSWER_S)
    except TimeoutError:
        raise SCHEDULE_UNREADABLE.error(schedule=schedule, cause="systemd-analyze does not answer") from None
    if end.failure:
        raise SCHEDULE_UNREADABLE.error(schedule=schedule, cause=end.failure)
    times_s = {
        int(datetime.fromisoformat(text).replace(tzinfo=UTC).timestamp()) for text in _ELAPSE.findall(end.output)
    }
    return sorted(time_s for time_s in times_s if time_s > after_s)
