# SPDX-License-Identifier: Apache-2.0
"""Charts over time: a line for each node, with a time axis, a scale, and a mark at each failover. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from itertools import count, groupby

from farmd.interfaces.console.texts import say
from farmd.interfaces.console.views import story as storypage
from farmd.interfaces.console.views.charts import ChartNumbers
from farmd.model.storydata import StoryData

SPANS_S = {"short": 900, "long": 21600}
MOST_LINES = 8
"""More lines could not be told apart: of more nodes, the busiest are drawn."""
_TICKS = 3
_TABLE_ROWS = 30


@dataclass(frozen=True, slots=True)
class NodeHistory:
    """Numbers by node, oldest first. The last point is of now; farmd may have started less than `span_s` ago."""

    span_s: int
    step_s: float = 1
    points: Sequence[Mapping[str, float]] = ()
    unknown: Mapping[str, range] = field(default_factory=dict)
    """By node, the ages in steps at which it still served, but whose numbers nobody has fetched."""


@dataclass(frozen=True, slots=True)
class ChartLine:
    """A node's line. `path` is for an SVG view box of 100 by 100, and has gaps where no number is known."""

    name: str
    colour: int
    path: str
    last: float | None


@dataclass(frozen=True, slots=True)
class ChartMark:
    """A labelled moment on a chart's time axis. `x` is in percent of the chart's width."""

    x: float
    label: str
    text: str = ""
    href: str = ""


@dataclass(frozen=True, slots=True)
class ChartGap:
    """A time for which a node's numbers are missing. `x` and `width` are in percent of the chart's width."""

    x: float
    width: float
    text: str


@dataclass(frozen=True, slots=True)
class TimeChart:
    """A chart over time, ready to draw. Its right edge is now, and its left edge is the whole span ago."""

    title: str
    unit: str
    top: int
    lines: tuple[ChartLine, ...]
    undrawn: int
    ticks: tuple[ChartMark, ...]
    failovers: tuple[ChartMark, ...]
    numbers: ChartNumbers
    gaps: tuple[ChartGap, ...]


def chart(
    title: str, history: NodeHistory, nodes: Sequence[str], now: str, stories: Sequence[StoryData], *, unit: str = ""
) -> TimeChart | None:
    """Lay out a chart with a line for each of `nodes` from `history`, ending at `now` (RFC 3339).

    Each of the failovers `stories` within the history's span gets a mark, and `unit` labels the scale. Only the
    `MOST_LINES` busiest nodes are drawn. Return None while no node has two points.
    """
    end = datetime.fromisoformat(now).astimezone()
    points = history.points[-1 - int(history.span_s // history.step_s) :]
    values_by_node = {
        name: values for name in nodes if len(values := [point[name] for point in points if name in point]) > 1
    }
    if not values_by_node:
        return None
    busiest = sorted(values_by_node, key=lambda name: -max(values_by_node[name]))[:MOST_LINES]
    names = [name for name in values_by_node if name in busiest]
    top = _round_up(max(values_by_node[busiest[0]]))
    ages_s = [(len(points) - 1 - index) * history.step_s for index in range(len(points))]

    def x_percent(age_s: float) -> float:
        """Return the horizontal position, in percent, of the moment `age_s` seconds ago."""
        return round(100 * (1 - age_s / history.span_s), 2)

    def line(colour: int, name: str) -> ChartLine:
        """Return the chart's line of the node `name` in colour number `colour`, with gaps where its
        value is unknown.
        """
        runs = groupby(zip(ages_s, points, strict=True), key=lambda dated_point: name in dated_point[1])
        drawn = (
            "M" + " ".join(f"{x_percent(age_s):g},{100 - 100 * point[name] / top:.1f}" for age_s, point in run)
            for is_known, run in runs
            if is_known
        )
        return ChartLine(name, colour, "".join(drawn), points[-1].get(name))

    def clock(age_s: float, form: str = "%H:%M %Z") -> str:
        """Format the moment `age_s` seconds before the chart's end in local time, with the strftime format `form`."""
        return (end - timedelta(seconds=age_s)).astimezone().strftime(form)

    newest = sorted(stories, key=lambda story: story["at"], reverse=True)
    dated = (((end - datetime.fromisoformat(story["at"])).total_seconds(), story) for story in newest)
    failovers = (
        ChartMark(x_percent(max(age_s, 0)), clock(age_s), _story_label(story), storypage.href(story["id"]))
        for age_s, story in dated
        if age_s <= history.span_s
    )
    width = -(-len(points) // _TABLE_ROWS)
    rows = tuple(
        (clock(ages_s[last - 1], "%H:%M:%S %Z"), _greatest(points[max(last - width, 0) : last], names))
        for last in range(len(points), 0, -width)
    )
    gaps = []
    for node, ages in history.unknown.items():
        start_s, end_s = min(ages.stop * history.step_s, history.span_s), ages.start * history.step_s
        text = say("chart.gap", node=node, start=clock(start_s), end=clock(end_s))
        gaps.append(ChartGap(x_percent(start_s), round(x_percent(end_s) - x_percent(start_s), 2), text))
    tick_ages_s = list(_tick_ages(end, history.span_s))
    ticks = [ChartMark(x_percent(age_s), clock(age_s, "%H:%M")) for age_s in tick_ages_s]
    if ticks:  # One tick names the zone: on a phone there is no room for more.
        middle = len(ticks) // 2
        ticks[middle] = ChartMark(x_percent(tick_ages_s[middle]), clock(tick_ages_s[middle]))
    return TimeChart(
        title,
        unit,
        top,
        tuple(line(colour, name) for colour, name in enumerate(names)),
        len(values_by_node) - len(names),
        tuple(ticks),
        tuple(failovers),
        ChartNumbers(say("chart.numbers", of=title), say("events.time"), tuple(names), rows),
        tuple(gaps),
    )


def _story_label(story: StoryData) -> str:
    """Return the label of a story's mark on a chart: a switchover, a failover, or an incident that may have moved
    nothing.
    """
    if story["waited_ms"] is None and not story["ordered"]:  # As after a refused takeover, nothing may have moved.
        return say("chart.incident", about=story["about"])
    return say("chart.switchover" if story["ordered"] else "chart.failover", about=story["about"])


def _greatest(points: Sequence[Mapping[str, float]], names: Sequence[str]) -> tuple[float | None, ...]:
    """Return the highest value in `points` for each of the nodes `names`; None for a node without any."""
    return tuple(max((point[name] for point in points if name in point), default=None) for name in names)


def _round_up(value: float) -> int:
    """Return the top of a scale for `value`: the next of 2, 4, 6, 8 or 10 times a power of ten."""
    tops = (int(step * 10**power) for power in count() for step in (2, 4, 6, 8, 10))
    return next(top for top in tops if top >= value)


def _tick_ages(end: datetime, span_s: int) -> Iterator[float]:
    """Yield, for each tick of the time axis, how many seconds before `end` its round time was, oldest first."""
    every_s = span_s // _TICKS
    newest_s = (end.hour * 3600 + end.minute * 60 + end.second) % every_s
    return (newest_s + tick * every_s for tick in reversed(range(_TICKS)))
