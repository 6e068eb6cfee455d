# SPDX-License-Identifier: Apache-2.0
"""The timing that the doctor names."""

from farmd.interfaces.doctor.finding import Level
from farmd.interfaces.doctor.timing import diagnose


def record(pause_ms, delay_ms, observed_seconds=3 * 86400):
    return {
        "heartbeat_ms": 100,
        "lease_ms": 500,
        "observed_seconds": observed_seconds,
        "engine_pause": {"milliseconds": pause_ms, "day": "2030-01-02"},
        "heartbeat_delay": {"milliseconds": delay_ms, "day": "2030-01-03"},
    }


def test_the_longest_pause_of_any_server_and_the_shortest_observation_count():
    (said,) = diagnose({"a": record(3, 4), "b": record(5, 61, 3 * 3600), "c": None})
    assert said.level is Level.OK
    for fact in ("`heartbeat_ms = 10`, `lease_ms = 110`", "3 hours", "no record from c"):
        assert fact in said.text


def test_a_calm_cluster_is_told_the_preset():
    (said,) = diagnose({"a": record(3, 4)})
    assert '`timing = "fastest"`' in said.text


def test_only_an_engine_that_paused_for_too_long_is_a_warning():
    assert [one.code for one in diagnose({"a": record(201, 0)})] == ["pause-outlasts-timing"]
    assert [one.level for one in diagnose({"a": record(200, 4900)})] == [Level.OK]


def test_without_a_record_nothing_is_said():
    assert not list(diagnose({"a": None}))
