# SPDX-License-Identifier: Apache-2.0
"""Which timing the cluster's servers would have kept, by the pauses that they have recorded."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from farmd.base.phrases import listed
from farmd.config.farm.values import TIMINGS, ClusterConfig, Timing
from farmd.doctor.ask_farm import cluster_verdict
from farmd.doctor.finding import Diagnosis, found, ok
from farmd.findings.catalogue.timing import PAUSE_OUTLASTS_TIMING
from farmd.model.answers import TimingData

_ENOUGH_S = 86400
_UNITS = (("days", 86400), ("hours", 3600), ("minutes", 60))


def ask(config: ClusterConfig) -> dict[str, TimingData | None]:
    """Each member's record; None if it does not answer."""
    statuses = cluster_verdict(config.api_socket).statuses
    records = {node: record for node, status in statuses.items() for record in status.get("timing", ())}
    return {member.name: records.get(member.name) for member in config.members}


def diagnose(records: Mapping[str, TimingData | None]) -> Iterator[Diagnosis]:
    """Nothing without a record. Late heartbeats are no warning: a cable that was pulled for a test makes them, too."""
    known = {name: one for name, one in records.items() if one is not None}
    if not known:
        return
    paused = max(known, key=lambda name: known[name]["engine_pause"]["milliseconds"])
    waited = max(known, key=lambda name: known[name]["heartbeat_delay"]["milliseconds"])
    pause, delay = known[paused]["engine_pause"], known[waited]["heartbeat_delay"]
    fastest = Timing.fastest_for(max(pause["milliseconds"], delay["milliseconds"]) * 1_000_000)
    observed_s = min(one["observed_seconds"] for one in known.values())
    advice = f"Over {_span(observed_s)}, " + (
        f"the fastest timing that would have held is {_setting(fastest)}" if fastest else "no timing would have held"
    )
    if observed_s < _ENOUGH_S:
        advice += "; wait for a record of a busy day before you go by that"
    if silent := [name for name in records if name not in known]:
        advice += f"; there is no record from {listed(silent)}"
    timing = Timing.of_ms(known[paused]["heartbeat_ms"], known[paused]["lease_ms"])
    if not timing.keeps(pause["milliseconds"] * 1_000_000):
        kept_ms = timing.longest_pause_ns // 1_000_000
        yield found(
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
    for name, preset in TIMINGS.items():
        if preset == timing:
            return f'`timing = "{name}"`'
    return f"`heartbeat_ms = {timing.heartbeat_ms}`, `lease_ms = {timing.lease_ms}`"


def _span(seconds: int) -> str:
    unit, length_s = next((one for one in _UNITS if seconds >= 2 * one[1]), ("seconds", 1))
    return f"{seconds // length_s} {unit}"
