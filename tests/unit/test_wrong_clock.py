# SPDX-License-Identifier: Apache-2.0
"""What a wrong clock has stamped does not hold a node up once the clock is right."""

from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest

from farmd.base.net import certificates as issuing
from farmd.control.joining import certificates
from farmd.modules.timers import TimerMachine, TimerMemory, agreed_time
from farmd.modules.trial_record import TrialRecord

NOW_S, YEAR_S = 1.8e9, 365 * 86400


def clock_ahead(days):
    return SimpleNamespace(now=lambda _: datetime.now(UTC) + timedelta(days))


def test_a_certificate_that_is_dated_ahead_is_renewed_but_not_by_a_clock_before_the_cluster_began(monkeypatch):
    authority = certificates.make_authority("shop")
    right, _ = certificates.make_server(*authority, "node1", "192.0.2.1")
    monkeypatch.setattr(issuing, "datetime", clock_ahead(1000))
    ahead, _ = certificates.make_server(*authority, "node1", "192.0.2.1")
    assert not certificates.is_good(ahead, authority[0], "192.0.2.1")
    monkeypatch.setattr(certificates, "datetime", clock_ahead(-1000))
    assert certificates.is_good(right, authority[0], "192.0.2.1")


@pytest.mark.parametrize(
    ("own_s", "others_s", "agreed_s"), [(600, [0, 1], 1), (30, [0, 1], 30), (0, [-600, 1], 0), (-600, [0, 1], -600)]
)
def test_a_timer_does_not_go_by_a_clock_that_is_ahead_of_most(own_s, others_s, agreed_s):
    assert agreed_time(own_s, others_s) == agreed_s


def test_a_schedule_that_was_dated_ahead_counts_from_now():
    timer = TimerMachine("node1", "boot", TimerMemory())
    for wall_s in (NOW_S + YEAR_S, NOW_S, NOW_S + 600):
        timer.set_schedule("daily", wall_s)
    assert timer.settled_s == NOW_S


def test_a_drill_under_a_wrong_clock_delays_no_later_one():
    record = TrialRecord(NOW_S + YEAR_S, is_automatic=True, stamps={"settings": "old"}).charged(NOW_S + YEAR_S + 10)
    assert record.is_due(NOW_S, record.stamps, is_daily=False)
    record = TrialRecord(NOW_S, True, stamps=record.stamps, rested_s=record.rested_s).charged(NOW_S + 10)
    assert record.is_due(NOW_S + 20, {"settings": "new"}, is_daily=False)
