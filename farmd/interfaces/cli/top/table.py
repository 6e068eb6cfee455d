# SPDX-License-Identifier: Apache-2.0
"""The table of `farmctl top`: as many columns as fit, and small graphs in the rest of the line. Pure."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from rich.text import Text

from farmd.base.phrases import counted
from farmd.interfaces.cli.top.polling import GRAPH_POINTS
from farmd.status.diagnosis import NodeRow, NodeStanding, ServiceRow
from farmd.status.traffic.history import STEPS_S, ClusterHistory, TrafficPoint, TrafficSeries, sum_of_series
from farmd.status.traffic.rates import TrafficRates, count_text, percent_text, time_text

_STATE_STYLES = {
    **dict.fromkeys(("served", "serving", "primary"), "green"),
    **dict.fromkeys(("down", "faulty", "failed", "unseen", "unfit"), "bold red"),
    **dict.fromkeys(("at-risk", "slow", "behind"), "bold yellow"),
    **dict.fromkeys(("idle", "stopped"), "dim"),
    **dict.fromkeys(("standby", "maintenance"), "cyan"),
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
    """A column of traffic figures, shown only if the terminal's width is in `widths`."""

    head: str
    cell: Callable[[TrafficRates], str]
    widths: range = range(10_000)

    @property
    def width(self) -> int:
        """The column's width in characters, including the space before it."""
        return 1 + max(5, len(self.head))


_WIDE = range(100, 10_000)
_WIDER = range(132, 10_000)
_COLUMNS = (
    TopColumn("CONN/s", lambda rates: count_text(rates.connections_per_second), range(68, 10_000)),
    TopColumn("REQ/s", lambda rates: count_text(rates.requests_per_second)),
    TopColumn("BYTE/s", lambda rates: count_text(rates.bytes_per_second), range(60, _WIDE.start)),
    TopColumn("IN/s", lambda rates: count_text(rates.bytes_in_per_second, unit="B"), _WIDE),
    TopColumn("OUT/s", lambda rates: count_text(rates.bytes_out_per_second, unit="B"), _WIDE),
    TopColumn("TIME", lambda rates: time_text(rates.response_mean_seconds)),
    TopColumn("P95", lambda rates: time_text(rates.response_p95_seconds), _WIDE),
    TopColumn("WAIT", lambda rates: count_text(rates.waiting).removesuffix(".0"), _WIDE),
    TopColumn("RST/s", lambda rates: count_text(rates.resets_per_second), _WIDER),
    TopColumn("ERR", lambda rates: percent_text(rates.error_ratio)),
)


@dataclass(frozen=True, slots=True)
class TopGraph:
    """A kind of sparkline: its heading, its colour, and the value that it plots for each point."""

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
    """Lays out the rows of services and nodes for one terminal width."""

    def __init__(self, services: Sequence[ServiceRow], history: ClusterHistory, width: int, graph: int) -> None:
        """Choose the columns and graphs that fit into `width`.

        `graph` is the index in `GRAPHS` of the first graph. A wide terminal shows the next graph beside it.
        """
        names = [len(service.name) for service in services] + [
            len(row.node) + 2 for service in services for row in service.nodes
        ]
        self._name_width = 1 + min(max([len("SERVICE"), *names]), width // 4)
        self._history = history
        self._columns = [column for column in _COLUMNS if width in column.widths]
        room = width - self._name_width - _STATE_WIDTH - _SHARES_WIDTH - sum(column.width for column in self._columns)
        count = 2 if room >= 3 * _LEAST_GRAPH else int(room > _LEAST_GRAPH / 2)
        self._graphs = [GRAPHS[(graph + offset) % len(GRAPHS)] for offset in range(count)]
        self._points = min(GRAPH_POINTS, room // max(1, count) - 2)

    def head(self) -> Text:
        """Return the table's heading line, with the names of its columns and graphs."""
        head = f"{'SERVICE':<{self._name_width}}{'STATE':<{_STATE_WIDTH}}{'SHARE':>6}{'REAL':>5}"
        head += "".join(column.head.rjust(column.width) for column in self._columns)
        span = f", {self._points * STEPS_S[0]} s" if self._points >= _LEAST_GRAPH else ""
        return Text(head + "".join(f"  {graph.head + span:<{self._points}}" for graph in self._graphs))

    def lines(self, service: ServiceRow, nodes: Sequence[NodeRow]) -> list[Text]:
        """Return a service's line, and below it those of `nodes`. The graphs of its nodes have one scale."""
        series = self._history.of(service.name) if service.traffic else {}
        whole = sum_of_series(series.values())
        folded = "" if len(nodes) == len(service.nodes) else counted(len(service.nodes), "node")
        line = self._name_and_state(Text(service.name, "bold"), service.state).append(
            folded.rjust(_SHARES_WIDTH), "dim"
        )
        lines = [line + self._traffic_cells(service.traffic, "bold") + self._graph_cells(whole, [whole])]
        for row in nodes:
            line = self._name_and_state(Text.assemble(("└ " if row is nodes[-1] else "├ ", "dim"), row.node), row.state)
            line += _cell(percent_text(row.assigned_share), 6) + _cell(percent_text(row.measured_share), 5)
            line += self._traffic_cells(row.traffic, is_slow=row.state is NodeStanding.SLOW)
            lines.append(line + self._graph_cells(series.get(row.node, ()), list(series.values()), row.state))
        return lines

    def _name_and_state(self, name: Text, state: str) -> Text:
        """Return the first two cells of a row: `name`, shortened in the middle if it is too long, and the coloured
        `state`.
        """
        if len(name) >= self._name_width:  # Names of servers often differ only at their ends.
            kept = self._name_width - 2
            name = name[: kept - kept // 2] + "…" + name[len(name) - kept // 2 :]
        gap = " " * (self._name_width - len(name))
        return Text.assemble(name, gap, (state.ljust(_STATE_WIDTH), _STATE_STYLES.get(state, "yellow")))

    def _traffic_cells(self, rates: TrafficRates | None, style: str = "", *, is_slow: bool = False) -> Text:
        """Return a row's cells of traffic figures. `is_slow` highlights the response times and waiting requests."""
        styles = {"ERR": "bold red"} | dict.fromkeys(("TIME", "P95", "WAIT") if is_slow else (), "bold yellow")
        cells = (
            _cell(column.cell(rates) if rates else "", column.width, styles.get(column.head, style))
            for column in self._columns
        )
        return Text.assemble(*cells)

    def _graph_cells(self, series: TrafficSeries, scale: Sequence[TrafficSeries], state: str = "") -> Text:
        """Return a row's sparklines of `series`, scaled to the highest value in `scale`.

        `state` is given for a node's row. A node's graphs are fainter than its service's, unless it is in trouble.
        """
        line = Text()
        for graph in self._graphs:
            peak = max(
                (graph.value(point) for scale_series in scale for point in scale_series[-self._points :] if point),
                default=0,
            )
            style = _GRAPH_STYLES.get(state, f"dim {graph.style}") if state else graph.style
            shown = series[-self._points :]
            line.append(" " * (2 + self._points - len(shown)))
            for point in shown:
                if point is None or not (value := graph.value(point)):
                    line.append(" " if point is None else "·", "dim")
                else:
                    has_errors = point.errors > _NOTABLE_ERRORS * point.requests
                    line.append(BARS[round((len(BARS) - 1) * value / peak)], "red" if has_errors else style)
        return line


def _cell(text: str, width: int, style: str = "") -> Text:
    """Return `text` right-aligned in `width`, dimmed if it is zero, and a dimmed "-" if it is empty."""
    return Text.assemble(((text or "-").rjust(width), "dim" if text in ("", "0", "0%", "0B") else style))
