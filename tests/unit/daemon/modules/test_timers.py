# SPDX-License-Identifier: Apache-2.0
"""The cache of a schedule's times, with the real systemd-analyze."""

from farmd.daemon.modules.timers import ScheduleTimes
from farmd.host import calendar
from farmd.modules.timers import LATE_S, DueTimes

MIDNIGHT_S = 1_893_456_000  # The beginning of 2030.


async def test_a_frequent_timer_seldom_asks_systemd(monkeypatch):
    questions, ask = [], calendar.times_after
    monkeypatch.setattr(calendar, "times_after", lambda *question: questions.append(question) or ask(*question))
    times = ScheduleTimes("minutely")
    for settled_s in range(MIDNIGHT_S, MIDNIGHT_S + 250 * 60, 60):
        assert await times.due(settled_s, settled_s + 59.9) == DueTimes(settled_s + 60, None)
        assert await times.due(settled_s, settled_s + 60) == DueTimes(settled_s + 60, settled_s + 60)
    assert len(questions) == 3


async def test_after_a_long_outage_only_the_latest_time_is_due():
    now_s = MIDNIGHT_S + 400 * 86400 + 2 * LATE_S + 3
    assert await ScheduleTimes("*:*:0/2").due(MIDNIGHT_S, now_s) == DueTimes(MIDNIGHT_S + 2, now_s - 1)
    assert await ScheduleTimes("daily").due(MIDNIGHT_S, now_s) == DueTimes(MIDNIGHT_S + 86400, MIDNIGHT_S + 400 * 86400)


async def test_a_schedule_with_one_time_stays_due_until_it_has_run():
    times = ScheduleTimes("2030-01-01")
    for _ in range(2):
        assert await times.due(MIDNIGHT_S - 5, MIDNIGHT_S + 5) == DueTimes(MIDNIGHT_S, MIDNIGHT_S)
    assert await times.due(MIDNIGHT_S, MIDNIGHT_S + 6) == DueTimes()


async def test_times_at_which_the_module_was_stopped_are_not_due():
    day_s = [MIDNIGHT_S + days * 86400 for days in range(5)]
    times, pauses = ScheduleTimes("daily"), ((day_s[1] - 5, day_s[2] + 5), (day_s[2] + 60, day_s[3] + 5))
    assert await times.due(day_s[0], day_s[3] + 10, pauses) == DueTimes(day_s[4], None)
    # A time that was missed before the stop is still owed.
    assert await times.due(day_s[0] - 1, day_s[3] + 10, pauses) == DueTimes(day_s[0], day_s[3])
