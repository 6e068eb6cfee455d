# SPDX-License-Identifier: Apache-2.0
"""The tables of traffic: by service on the overview, and by node on a service's page. Pure."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from itertools import groupby, zip_longest

from farmd.interfaces.console.seen import Seen
from farmd.interfaces.console.texts import say
from farmd.interfaces.console.views.board import Service, services
from farmd.interfaces.console.views.overview import node_href
from farmd.interfaces.console.views.timeline import NodeHistory
from farmd.model.cluster.nodes import SILENT
from farmd.status.diagnosis import NodeStanding
from farmd.status.traffic.history import POINTS, STEPS_S, ClusterHistory, TrafficPoint, TrafficSeries, sum_of_series
from farmd.status.traffic.rates import TrafficRates, count_text, percent_text, time_text

SPARK_S = 120
_SPARK_POINTS = SPARK_S // STEPS_S[0]
MEASURES: Mapping[str, Callable[[TrafficPoint], float | None]] = {
    "requests": lambda point: point.requests,
    "response": lambda point: point.response_s and 1000 * point.response_s,
    "errors": lambda point: point.errors,
    "bytes": lambda point: point.size_bytes / 1000,
}
"""What a chart can show. The texts `chart.NAME` name the units."""


@dataclass(frozen=True, slots=True)
class TrafficLine:
    """A row of a table. `spark` is an SVG path in a view box of 60 by 20."""

    name: str
    href: str
    figures: Mapping[str, str]
    tones: Mapping[str, str]
    spark: str


def by_service(seen: Seen, history: ClusterHistory) -> list[TrafficLine]:
    """Return a row of the traffic table for each measured service: its rates now, and a sparkline from `history`."""
    lines = []
    for service in services(seen):
        if (row := seen.rows.get(service.name)) and row.traffic:
            total = _total_series(seen, history.of(service.name))
            tones = _column_tones(
                row.traffic, is_slow=any(node_row.state is NodeStanding.SLOW for node_row in row.nodes)
            )
            lines.append(
                TrafficLine(service.title, service.href, _format_rates(row.traffic), tones, _sparkline(total, [total]))
            )
    return lines


def by_node(seen: Seen, service: Service, history: ClusterHistory) -> list[TrafficLine]:
    """Return the traffic table of `service`: a row for each node, then a row for their sum.

    The rates come from the snapshot `seen`, and the sparklines from `history`. The list is empty if the service is not
    measured.
    """
    if not (row := seen.rows.get(service.name)) or not row.traffic:
        return []
    series = history.of(service.name)
    lines = []
    for node_row in row.nodes:
        shares = {
            "assigned": percent_text(node_row.assigned_share, " "),
            "measured": percent_text(node_row.measured_share, " "),
        }
        tones = _column_tones(node_row.traffic, is_slow=node_row.state is NodeStanding.SLOW)
        spark = _sparkline(series.get(node_row.node, ()), list(series.values()))
        lines.append(
            TrafficLine(node_row.node, node_href(node_row.node), shares | _format_rates(node_row.traffic), tones, spark)
        )
    total = _total_series(seen, series)
    tones = _column_tones(row.traffic, is_slow=False)
    return [*lines, TrafficLine(say("traffic.all"), "", _format_rates(row.traffic), tones, _sparkline(total, [total]))]


def chart_history(seen: Seen, series: Mapping[str, TrafficSeries], measure: str, span_s: int) -> NodeHistory:
    """Return the chart data of `measure`, a key of `MEASURES`, from each node's traffic in `series`.

    `series` is by node name, and covers the last `span_s` seconds.
    """
    points = []
    for moment in zip_longest(*(node_series[::-1] for node_series in series.values())):
        values = {node: MEASURES[measure](point) for node, point in zip(series, moment, strict=True) if point}
        points.append(
            {node: round(value, 1 if value < 10 else None) for node, value in values.items() if value is not None}
        )
    return NodeHistory(span_s, span_s / POINTS, points[::-1], _unknown_ages(seen, series, span_s / POINTS))


def _unknown_ages(seen: Seen, series: Mapping[str, TrafficSeries], step_s: float) -> dict[str, range]:
    """Return, by node, the ages (in steps of `step_s`) of the points whose traffic is unknown.

    They lie between a node's last answer and its failure: a node takes its history with it when it dies.
    """
    unknown = {}
    for node, points in series.items():
        missed = next((age for age, point in enumerate(reversed(points)) if point), len(points))
        member, silent_s = seen.member(node), 0.0
        if member and member["state"] in SILENT and member["since"]:
            silent_s = (datetime.fromisoformat(seen.at) - datetime.fromisoformat(member["since"])).total_seconds()
        ages = range(max(0, int(silent_s // step_s)), missed)
        if len(ages) > 1:
            unknown[node] = ages
    return unknown


def _total_series(seen: Seen, series: Mapping[str, TrafficSeries]) -> TrafficSeries:
    """Return the sum of the nodes' series, with a gap wherever a node's traffic is unknown."""
    unknown = set().union(*_unknown_ages(seen, series, STEPS_S[0]).values())
    newest_first = sum_of_series(series.values())[::-1]
    return [None if age in unknown else point for age, point in enumerate(newest_first)][::-1]


def _format_rates(rates: TrafficRates | None) -> dict[str, str]:
    """Format `rates` as the texts of a table row, by column. Empty if nothing was measured."""
    if rates is None:
        return {}
    return {
        "requests": count_text(rates.requests_per_second),
        "connections": count_text(rates.connections_per_second),
        "bytes_in": count_text(rates.bytes_in_per_second, " ", "B/s"),
        "bytes_out": count_text(rates.bytes_out_per_second, " ", "B/s"),
        "mean": time_text(rates.response_mean_seconds, " "),
        "p95": time_text(rates.response_p95_seconds, " "),
        "errors": percent_text(rates.error_ratio, " "),
    }


def _column_tones(rates: TrafficRates | None, *, is_slow: bool) -> dict[str, str]:
    """Return the highlight colours of a row by column: "bad" for errors, "warn" for slow response times."""
    tones = {"errors": "bad"} if rates and rates.errors_per_second else {}
    return tones | dict.fromkeys(("mean", "p95") if is_slow else (), "warn")


def _sparkline(series: TrafficSeries, scale: Sequence[TrafficSeries]) -> str:
    """Return the SVG path of a sparkline of the requests in `series` over the last `SPARK_S` seconds.

    Its top is the highest value in any of the series in `scale`.

    A service without requests, as with UDP, gets a sparkline of its bytes.
    """
    points = [point for other_series in scale for point in other_series[-_SPARK_POINTS:] if point]
    value = MEASURES["requests" if any(point.requests for point in points) else "bytes"]
    top = max((value(point) or 0 for point in points), default=0) or 1
    coordinates = (
        f"{60 - 60 * age / (_SPARK_POINTS - 1):.1f},{20 - 20 * (value(point) or 0) / top:.1f}" if point else ""
        for age, point in enumerate(series[::-1][:_SPARK_POINTS])
    )
    return "".join("M" + " ".join(run) for is_known, run in groupby(coordinates, key=bool) if is_known)
