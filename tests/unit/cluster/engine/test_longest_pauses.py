# SPDX-License-Identifier: Apache-2.0
"""What the engine counts as a pause."""

from farmd.cluster.engine.longest_pauses import LongestPauses, SeenPauses

MS = 1_000_000


def heard_at(pauses, *times_ms, peer=1, line=7):
    for at_ms in times_ms:
        pauses.heard(peer, line, at_ms * MS)


def test_the_longest_of_each_kind_is_taken_once():
    pauses = LongestPauses(0, 100 * MS)
    for late_ms in (1, 40, 3):
        pauses.woke(late_ms * MS)
    heard_at(pauses, 100, 200, 370, 400)
    heard_at(pauses, 150, 260, peer=2)
    assert pauses.take(500 * MS) == SeenPauses(500 * MS, 40 * MS, 70 * MS)
    heard_at(pauses, 505)
    assert pauses.take(600 * MS) == SeenPauses(100 * MS, 0, 5 * MS)


def test_a_restart_and_an_outage_are_no_pauses():
    pauses = LongestPauses(0, 100 * MS)
    heard_at(pauses, 100)
    heard_at(pauses, 2000, 60_000, line=8)
    pauses.woke(60_000 * MS)
    assert pauses.take(0) == SeenPauses(0, 0, 0)


def test_a_peer_that_has_not_changed_its_timing_yet_is_not_late():
    pauses = LongestPauses(0, 100 * MS)
    heard_at(pauses, 100)
    pauses.set_interval(150 * MS, 10 * MS)
    heard_at(pauses, 200, 300, 360, 374)
    assert pauses.take(0).heartbeat_ns == 4 * MS
