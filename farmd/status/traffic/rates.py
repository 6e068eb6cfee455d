# SPDX-License-Identifier: Apache-2.0
"""The traffic of the last seconds as rates, and as text. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from farmd.model.measured.statuses import StatusCounts
from farmd.model.measured.traffic import WAITS_MS

if TYPE_CHECKING:
    from farmd.model.answers import ServiceTrafficData


@dataclass(frozen=True, slots=True)
class TrafficRates:
    """A service's traffic on one node or on several. The names are keys of `farmctl --json top`."""

    connections_per_second: float
    requests_per_second: float
    """Those that got an answer."""
    bytes_in_per_second: float
    bytes_out_per_second: float
    errors_per_second: float
    resets_per_second: float
    waiting: int
    response_mean_seconds: float | None
    response_p95_seconds: float | None
    has_statuses: bool
    """The HTTP statuses of the answers were seen. Otherwise `errors_per_second` may be too low."""

    @property
    def bytes_per_second(self) -> float:
        """The bytes per second in both directions together."""
        return self.bytes_in_per_second + self.bytes_out_per_second

    @property
    def error_ratio(self) -> float | None:
        """The part of the answers that were errors; None if errors would not have shown.

        A log has each stream of HTTP/2, so it may show more errors than the meter has answers.
        """
        whole = max(self.requests_per_second, self.errors_per_second)
        return self.errors_per_second / whole if whole and (self.has_statuses or self.errors_per_second) else None

    def share_of(self, whole: TrafficRates) -> float | None:
        """Return this traffic's part of the requests in `whole`, or of the bytes from clients if there are none, as
        with UDP.

        None means that `whole` has neither.
        """
        if whole.requests_per_second:
            return self.requests_per_second / whole.requests_per_second
        return self.bytes_in_per_second / whole.bytes_in_per_second if whole.bytes_in_per_second else None


def rates_of(parts: Sequence[ServiceTrafficData]) -> TrafficRates:
    """Add up the measurements of several nodes, `parts`, into rates per second and response times."""
    by_node = ([count / part["seconds"] for count in part["answers_by_time"]] for part in parts)
    answers = [sum(rates) for rates in zip(*by_node, strict=False)]
    requests = sum(answers)
    waited_s = sum(part["response_seconds"] / part["seconds"] for part in parts)
    plain = sum(part.get("statuses", 0) / part["seconds"] for part in parts)
    logged = sum(part.get("logged_requests", 0) / part["seconds"] for part in parts)
    return TrafficRates(
        connections_per_second=sum(part["connections"] / part["seconds"] for part in parts),
        requests_per_second=requests,
        bytes_in_per_second=sum(part["bytes_in"] / part["seconds"] for part in parts),
        bytes_out_per_second=sum(part["bytes_out"] / part["seconds"] for part in parts),
        errors_per_second=sum(part["errors"] / part["seconds"] for part in parts),
        resets_per_second=sum(part["resets"] / part["seconds"] for part in parts),
        waiting=sum(part["waiting"] for part in parts),
        response_mean_seconds=waited_s / requests if requests else None,
        response_p95_seconds=_quantile_s(answers, 0.95) if requests else None,
        has_statuses=StatusCounts(requests, plain, logged).are_seen,
    )


def _quantile_s(answers: Sequence[float], quantile: float) -> float:
    """Return the response time at `quantile` of the histogram `answers`, interpolated as Prometheus does."""
    left = quantile * sum(answers)
    for low_ms, high_ms, count in zip((0, *WAITS_MS), WAITS_MS, answers, strict=False):
        if count >= left:
            return (low_ms + (high_ms - low_ms) * left / count) / 1000
        left -= count
    return WAITS_MS[-1] / 1000


def count_text(value: float, gap: str = "", unit: str = "") -> str:
    """Format `value` in at most four characters, such as `0.3`, `812` or `12k`, followed by `unit`.

    `gap` stands between the digits and the prefix or unit.
    """
    prefixes = iter("kMGTP")
    prefix = ""
    while value >= 999.5:
        value /= 1000
        prefix = next(prefixes)
    return f"{value:.{int(0 < value < 9.95)}f}{gap}{prefix}{unit}".rstrip()


def time_text(seconds: float | None, gap: str = "") -> str:
    """Format a response time of `seconds`, such as `0.4ms`, `21ms` or `1.2s`; "" for None. `gap` precedes the unit."""
    if seconds is None:
        return ""
    return count_text(max(0.1, 1000 * seconds), gap, "ms") if seconds < 0.9995 else count_text(seconds, gap, "s")


def percent_text(ratio: float | None, gap: str = "") -> str:
    """Format `ratio` in whole percent, with `gap` before the sign; "" for None. A small ratio reads `<1%`, never 0%."""
    if ratio is None:
        return ""
    return f"<1{gap}%" if 0 < ratio < 0.01 else f"{100 * ratio:.0f}{gap}%"
