# SPDX-License-Identifier: Apache-2.0
"""The table of `farmctl top`: as many columns as fit, and small graphs in the rest of the line. Pure."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from rich.text import Text

from farmd.base.phrases import counted
from farmd.cli.top.polling import GRAPH_POINTS
from farmd.diagnosis import NodeRow, NodeStanding, ServiceRow
from farmd.traffic.history import STEPS_S, ClusterHistory, TrafficPoint, TrafficSeries, sum_of_series
from farmd.traffic.rates import TrafficRates, count_text, percent_text, time_text

_STATE_STYLES = {
    **dict.fromkeys(("served", "serving", "primary"), "green"),
    **dict.fromkeys(("down", "faulty", "failed", "unseen", "unfit"), "bold red"),
    **dict.fromkeys(("at-risk", "slow", "behind"), "bold yellow"),
    **dict.fromkeys(("idle", "stopped"), "dim"),
    "standby": "cyan",
}
_GRAPH_STYLES = {"slow": "yellow", "faulty": "red", "failed": "red"}
BARS = "▁▂▃▄▅▆"
"""Without the highest blocks, so that the graphs of two rows stay apart."""
_STATE_WIDTH = 9
_SHARES_WIDTH = 11
_LEAST_GRAPH = 12
_NOTABLE_ERRORS = 0.05


@dataclass(frozen=True, slots=True)
class TopColumn:
    """A figure. It shows if the terminal has a width in `widths`."""

    head: str
    cell: Callable[[TrafficRates], str]
    widths: range = range(10_000)

    @property
    def width(self) -> int:
        """With the space before it."""
        return 1 + max(5, len(self.head))


_WIDE = range(100, 10_000)
_WIDER = range(132, 10_000)
_COLUMNS = (
    TopColumn("CONN/s", lambda one: count_text(one.connections_per_second), range(68, 10_000)),
    TopColumn("REQ/s", lambda one: count_text(one.requests_per_second)),
    TopColumn("BYTE/s", lambda one: count_text(one.bytes_per_second), range(60, _WIDE.start)),
    TopColumn("IN/s", lambda one: count_text(one.bytes_in_per_second, unit="B"), _WIDE),
    TopColumn("OUT/s", lambda one: count_text(one.bytes_out_per_second, unit="B"), _WIDE),
    TopColumn("TIME", lambda one: time_text(one.response_mean_seconds)),
    TopColumn("P95", lambda one: time_text(one.response_p95_seconds), _WIDE),
    TopColumn("WAIT", lambda one: count_text(one.waiting).removesuffix(".0"), _WIDE),
    TopColumn("RST/s", lambda one: count_text(one.resets_per_second), _WIDER),
    TopColumn("ERR", lambda one: percent_text(one.error_ratio)),
)


@dataclass(frozen=True, slots=True)
class TopGraph:
    """What a graph shows."""

    head: str
    style: str
    value: Callable[[TrafficPoint], float]


GRAPHS = (
    TopGraph("REQ/s", "cyan", lambda point: point.requests),
    TopGraph("TIME", "magenta", lambda point: point.response_s or 0),
    TopGraph("BYTE/s", "blue", lambda point: point.size_bytes),
    TopGraph("ERR", "red", lambda point: point.errors),
)


class TopTable:
    """Lays the rows out for one width."""

    def __init__(self, services: Sequence[ServiceRow], history: ClusterHistory, width: int, graph: int) -> None:
        """`graph` is the place in `GRAPHS` of the first graph. A wide terminal has the next one beside it."""
        names = [len(one.name) for one in services] + [len(row.node) + 2 for one in services for row in one.nodes]
        self._name_width = 1 + min(max([len("SERVICE"), *names]), width // 4)
        self._history = history
        self._columns = [one for one in _COLUMNS if width in one.widths]
        room = width - self._name_width - _STATE_WIDTH - _SHARES_WIDTH - sum(one.width for one in self._columns)
        count = 2 if room >= 3 * _LEAST_GRAPH else int(room > _LEAST_GRAPH / 2)
        self._graphs = [GRAPHS[(graph + at) % len(GRAPHS)] for at in range(count)]
        self._points = min(GRAPH_POINTS, room // max(1, count) - 2)

    def head(self) -> Text:
        """Return the names of the columns."""
        head = f"{'SERVICE':<{self._name_width}}{'STATE':<{_STATE_WIDTH}}{'SHARE':>6}{'REAL':>5}"
        head += "".join(one.head.rjust(one.width) for one in self._columns)
        span = f", {self._points * STEPS_S[0]} s" if self._points >= _LEAST_GRAPH else ""
        return Text(head + "".join(f"  {one.head + span:<{self._points}}" for one in self._graphs))

    def lines(self, service: ServiceRow, nodes: Sequence[NodeRow]) -> list[Text]:
        """Return a service's line, and below it those of `nodes`. The graphs of its nodes have one scale."""
        series = self._history.of(service.name) if service.traffic else {}
        whole = sum_of_series(series.values())
        folded = "" if len(nodes) == len(service.nodes) else counted(len(service.nodes), "node")
        line = self._start(Text(service.name, "bold"), service.state).append(folded.rjust(_SHARES_WIDTH), "dim")
        lines = [line + self._figures(service.traffic, "bold") + self._graph_cells(whole, [whole])]
        for row in nodes:
            line = self._start(Text.assemble(("└ " if row is nodes[-1] else "├ ", "dim"), row.node), row.state)
            line += _cell(percent_text(row.assigned_share), 6) + _cell(percent_text(row.measured_share), 5)
            line += self._figures(row.traffic, is_slow=row.state is NodeStanding.SLOW)
            lines.append(line + self._graph_cells(series.get(row.node, ()), list(series.values()), row.state))
        return lines

    def _start(self, name: Text, state: str) -> Text:
        if len(name) >= self._name_width:  # Names of servers often differ only at their ends.
            kept = self._name_width - 2
            name = name[: kept - kept // 2] + "…" + name[len(name) - kept // 2 :]
        gap = " " * (self._name_width - len(name))
        return Text.assemble(name, gap, (state.ljust(_STATE_WIDTH), _STATE_STYLES.get(state, "yellow")))

    def _figures(self, rates: TrafficRates | None, style: str = "", *, is_slow: bool = False) -> Text:
        styles = {"ERR": "bold red"} | dict.fromkeys(("TIME", "P95", "WAIT") if is_slow else (), "bold yellow")
        cells = (
            _cell(one.cell(rates) if rates else "", one.width, styles.get(one.head, style)) for one in self._columns
        )
        return Text.assemble(*cells)

    def _graph_cells(self, series: TrafficSeries, scale: Sequence[TrafficSeries], state: str = "") -> Text:
        """`state` is that of a node. Its graphs are fainter than its service's, unless it is in trouble."""
        line = Text()
        for graph in self._graphs:
            top = max((graph.value(point) for one in scale for point in one[-self._points :] if point), default=0)
            style = _GRAPH_STYLES.get(state, f"dim {graph.style}") if state else graph.style
            shown = series[-self._points :]
            line.append(" " * (2 + self._points - len(shown)))
            for point in shown:
                if point is None or not (value := graph.value(point)):
                    line.append(" " if point is None else "·", "dim")
                else:
                    has_errors = point.errors > _NOTABLE_ERRORS * point.requests
                    line.append(BARS[round((len(BARS) - 1) * value / top)], "red" if has_errors else style)
        return line


def _cell(text: str, width: int, style: str = "") -> Text:
    return Text.assemble(((text or "-").rjust(width), "dim" if text in ("", "0", "0%", "0B") else style))
