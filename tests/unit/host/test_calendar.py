# SPDX-License-Identifier: Apache-2.0
"""The times of a schedule, from the real systemd-analyze."""

from datetime import UTC, datetime

import pytest

from farmd.findings.catalogue.timers import SCHEDULE_UNREADABLE
from farmd.host.calendar import times_after
from tests.raising import raises_kind


def utc(*parts):
    return int(datetime(*parts, tzinfo=UTC).timestamp())


@pytest.mark.parametrize("zone", ["UTC", "Asia/Tokyo", "America/New_York"])
async def test_a_schedule_means_the_same_times_in_every_nodes_time_zone(zone, monkeypatch):
    monkeypatch.setenv("TZ", zone)
    assert await times_after("daily", utc(2030, 3, 30), 2) == [utc(2030, 3, 31), utc(2030, 4, 1)]
    berlin = await times_after("12:00 Europe/Berlin", utc(2030, 3, 30), 2)
    assert berlin == [utc(2030, 3, 30, 11), utc(2030, 3, 31, 10)]


async def test_a_schedule_may_end():
    assert await times_after("2030-01-01", utc(2029, 1, 1), 5) == [utc(2030, 1, 1)]
    assert await times_after("2030-01-01", utc(2030, 1, 1), 5) == []


@pytest.mark.parametrize("schedule", ["sometimes", "* * * * *", "--help", "03:00 Europe/Atlantis"])
async def test_what_systemd_does_not_understand_is_refused(schedule):
    with raises_kind(SCHEDULE_UNREADABLE, schedule=schedule):
        await times_after(schedule, utc(2030, 1, 1), 1)
