# SPDX-License-Identifier: Apache-2.0
"""The times of a schedule, from the real systemd-analyze."""

from datetime import UTC, datetime

import pytest

from farmd.base.findings.catalogue.timers import SCHEDULE_UNREADABLE
from farmd.host.calendar import times_after
from tests.raising import raises_kind


def utc(*parts):
    return int(datetime(*parts, tzinfo=UTC).timestamp())


async def all_times(schedule, after_s, until_s, count=100):
    times_s = [after_s]
    while times_s[-1] <= until_s:
        times_s += await times_after(schedule, times_s[-1], count)
    return [time_s for time_s in times_s[1:] if time_s <= until_s]


@pytest.mark.parametrize("zone", ["UTC", "Asia/Tokyo", "America/New_York"])
async def test_a_schedule_means_the_same_times_in_every_nodes_time_zone(zone, monkeypatch):
    monkeypatch.setenv("TZ", zone)
    assert await times_after("daily", utc(2030, 3, 30), 2) == [utc(2030, 3, 31), utc(2030, 4, 1)]
    berlin = await all_times("12:00 Europe/Berlin", utc(2030, 3, 30), utc(2030, 4, 1))
    assert berlin == [utc(2030, 3, 30, 11), utc(2030, 3, 31, 10)]


@pytest.mark.parametrize("count", [1, 100])
async def test_a_time_that_the_clocks_skip_comes_at_their_change(count):
    times_s = await all_times("02:15,45 Europe/Berlin", utc(2030, 3, 30, 12), utc(2030, 4, 1, 0, 30), count)
    assert times_s == [utc(2030, 3, 31, 1), utc(2030, 4, 1, 0, 15)]


async def test_a_time_that_the_clocks_repeat_comes_once_whenever_farmd_asks():
    assert (await times_after("02:30 Europe/Berlin", utc(2030, 10, 26, 12), 5))[0] == utc(2030, 10, 27, 0, 30)
    for after_s in (utc(2030, 10, 27, 0, 30), utc(2030, 10, 27, 0, 59, 59), utc(2030, 10, 27, 1, 10)):
        assert await times_after("02:30 Europe/Berlin", after_s, 1) == [utc(2030, 10, 28, 1, 30)]


@pytest.mark.parametrize("day", [(2030, 3, 31), (2030, 10, 27)])
@pytest.mark.parametrize(("schedule", "every_s"), [("hourly", 3600), ("*:0/20", 1200)])
async def test_a_schedule_for_every_hour_keeps_its_pace_when_the_clocks_change(day, schedule, every_s):
    times_s = await all_times(f"{schedule} Europe/Berlin", utc(*day) - 1, utc(*day, 4))
    assert times_s == list(range(utc(*day), utc(*day, 4) + 1, every_s))


async def test_a_time_in_the_other_season_has_that_seasons_offset():
    assert await times_after("01-15 12:00 Australia/Sydney", utc(2030, 6, 1), 1) == [utc(2031, 1, 15, 1)]


async def test_a_schedule_may_end():
    assert await times_after("2030-01-01", utc(2029, 1, 1), 5) == [utc(2030, 1, 1)]
    assert await times_after("2030-01-01", utc(2030, 1, 1), 5) == []


@pytest.mark.parametrize("schedule", ["sometimes", "* * * * *", "--help", "03:00 Europe/Atlantis"])
async def test_what_systemd_does_not_understand_is_refused(schedule):
    with raises_kind(SCHEDULE_UNREADABLE, schedule=schedule):
        await times_after(schedule, utc(2030, 1, 1), 1)
