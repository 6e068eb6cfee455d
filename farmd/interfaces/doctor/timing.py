# SPDX-License-Identifier: Apache-2.0
"""Which timing the cluster's servers would have kept, by the pauses that they have recorded."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from farmd.base.findings.catalogue.timing import PAUSE_OUTLASTS_TIMING
from farmd.base.phrases import listed
from farmd.config.farm.values import TIMINGS, ClusterConfig, Timing
from farmd.interfaces.doctor.ask_farm import cluster_verdict
from farmd.interfaces.doctor.finding import Diagnosis, of_finding, ok
from farmd.model.answers import TimingData

_ENOUGH_S = 86400
_UNITS = (("days", 86400), ("hours", 3600), ("minutes", 60))


def ask(config: ClusterConfig) -> dict[str, TimingData | None]:
    """Return each member's record of engine pauses and late heartbeats; None for a member that gives none."""
    statuses = cluster_verdict(config.api_socket).statuses
    records = {node: record for node, status in statuses.items() for record in status.get("timing", ())}
    return {member.name: records.get(member.name) for member in config.members}


def diagnose(records: Mapping[str, TimingData | None]) -> Iterator[Diagnosis]:
    """Yield whether the cluster's timing outlasts the longest recorded pause, with the fastest timing that would.

    Yields nothing without a record. Late heartbeats are no warning: a cable that was pulled for a test makes them too.
    """
    available = {name: record for name, record in records.items() if record is not None}
    if not available:
        return
    paused = max(available, key=lambda name: available[name]["engine_pause"]["milliseconds"])
    waited = max(available, key=lambda name: available[name]["heartbeat_delay"]["milliseconds"])
    pause, delay = available[paused]["engine_pause"], available[waited]["heartbeat_delay"]
    fastest = Timing.fastest_for(max(pause["milliseconds"], delay["milliseconds"]) * 1_000_000)
    observed_s = min(record["observed_seconds"] for record in available.values())
    advice = f"Over {_span(observed_s)}, " + (
        f"the fastest timing that would have held is {_setting(fastest)}" if fastest else "no timing would have held"
    )
    if observed_s < _ENOUGH_S:
        advice += "; wait for a record of a busy day before you go by that"
    if silent := [name for name in records if name not in available]:
        advice += f"; there is no record from {listed(silent)}"
    timing = Timing.of_ms(available[paused]["heartbeat_ms"], available[paused]["lease_ms"])
    if not timing.survives_pause(pause["milliseconds"] * 1_000_000):
        kept_ms = timing.longest_pause_ns // 1_000_000
        yield of_finding(
            "timing",
            PAUSE_OUTLASTS_TIMING(
                node=paused, pause_ms=pause["milliseconds"], day=pause["day"], kept_ms=kept_ms, advice=advice
            ),
        )
        return
    yield ok(
        "timing",
        f"an engine paused for at most {pause['milliseconds']} ms ({paused}, {pause['day']}), and a heartbeat was at "
        f"most {delay['milliseconds']} ms late (at {waited}, {delay['day']}). {advice}",
    )


def _setting(timing: Timing) -> str:
    """Return the farm.toml setting that selects `timing`: a preset's name, or its heartbeat and lease."""
    for name, preset in TIMINGS.items():
        if preset == timing:
            return f'`timing = "{name}"`'
    return f"`heartbeat_ms = {timing.heartbeat_ms}`, `lease_ms = {timing.lease_ms}`"


def _span(seconds: int) -> str:
    """Format `seconds` in the largest unit of which there are at least two, such as "3 hours"."""
    unit, length_s = next((candidate for candidate in _UNITS if seconds >= 2 * candidate[1]), ("seconds", 1))
    return f"{seconds // length_s} {unit}"
