# SPDX-License-Identifier: Apache-2.0
"""Heartbeat and lease in farm.toml, and what follows from them."""

from pathlib import Path

import pytest

from farmd.base.errors import ConfigError
from farmd.config.farm.reader import parse
from farmd.config.farm.values import LEASE_MS, TIMINGS, Timing

MS = 1_000_000
MEMBER = '[[member]]\nname = "a"\nnumber = 0\naddresses = ["192.0.2.1"]\n'


def timing_of(lines):
    return parse(f'[farm]\nname = "web"\n{lines}\n{MEMBER}', Path("/etc/farm.toml"), host_name="a").timing


@pytest.mark.parametrize(
    ("lines", "heartbeat_ms", "lease_ms"),
    [
        ("", 100, 500),
        ('timing = "fastest"', 10, 60),
        ("heartbeat_ms = 20\nlease_ms = 150", 20, 150),
        ('timing = "default"\nlease_ms = 204', 40, 204),
        ("heartbeat_ms = 30", 30, 150),
        ("heartbeat_ms = 5", 5, 50),
        ("heartbeat_ms = 1000", 1000, 5000),
    ],
)
def test_what_is_left_out_follows_from_the_rest(lines, heartbeat_ms, lease_ms):
    assert timing_of(lines) == Timing(heartbeat_ms * MS, lease_ms * MS)


@pytest.mark.parametrize(
    ("lines", "line"),
    [
        ("heartbeat_ms = 0", 3),
        ("heartbeat_ms = 4\nlease_ms = 50", 3),
        ("heartbeat_ms = 1001", 3),
        ("lease_ms = -1", 3),
        ("lease_ms = 49", 3),
        ("lease_ms = 5001", 3),
        ("lease_ms = 0.5", 3),
        ("heartbeat_ms = 20\nlease_ms = 99", 4),
        ("heartbeat_ms = 20\nlease_ms = 401", 4),
        ('timing = "slow"\nlease_ms = 200', 3),
    ],
)
def test_a_timing_out_of_bounds_is_refused_once_at_its_line(lines, line):
    with pytest.raises(ConfigError) as refused:
        timing_of(lines)
    assert [problem.line for problem in refused.value.problems] == [line]


@pytest.mark.parametrize("pause_ms", [0, 26, 27, 170, 171, 999, 4000])
def test_the_fastest_timing_for_a_pause_is_valid_and_keeps_it(pause_ms):
    timing = Timing.fastest_for(pause_ms * MS)
    assert timing_of(f"heartbeat_ms = {timing.heartbeat_ms}\nlease_ms = {timing.lease_ms}") == timing
    assert timing.survives_pause(pause_ms * MS)
    assert timing == TIMINGS["fastest"] or not timing.survives_pause((pause_ms + 15) * MS)


def test_no_timing_keeps_a_pause_as_long_as_the_longest_lease():
    assert Timing.fastest_for(LEASE_MS[-1] * MS) is None


def test_other_timeouts_grow_only_with_a_lease_of_seconds():
    assert [Timing.of_ms(None, ms).slack for ms in (60, 500, 1000, 1500, 5000)] == [1, 1, 1, 2, 3]
