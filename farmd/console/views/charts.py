# SPDX-License-Identifier: Apache-2.0
"""Small charts of the latest results, as SVG points, each with its numbers in words. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import zip_longest

from farmd.console.texts import say

_WIDTH, _HEIGHT = 60, 20


@dataclass(frozen=True, slots=True)
class Curve:
    """For a polyline in a view box of 60 by 20; `said` has the least, the greatest and the last number."""

    points: str
    said: str
    values: tuple[float, ...] = ()
    """The same, oldest first."""


@dataclass(frozen=True, slots=True)
class ChartNumbers:
    """The numbers of charts as a table: a column each, below its name, and a row for each moment, newest first."""

    title: str
    ago: str
    """What the first column counts."""
    names: tuple[str, ...]
    rows: tuple[tuple[float | str, tuple[float | None, ...]], ...]


def numbers(title: str, ago: str, curves: Iterable[tuple[str, Curve | None]]) -> ChartNumbers | None:
    """The table of those that can be drawn, None if there are none."""
    drawn = [(name, one.values[::-1]) for name, one in curves if one is not None]
    rows = tuple(enumerate(zip_longest(*(values for _, values in drawn))))
    return ChartNumbers(say("chart.numbers", of=title), ago, tuple(name for name, _ in drawn), rows) if drawn else None


def curve(values: Sequence[float]) -> Curve | None:
    """The chart of how many milliseconds a check took each time, oldest first; None for fewer than two."""
    if len(values) < 2:
        return None
    top, step = max(*values, 1), _WIDTH / (len(values) - 1)
    line = " ".join(f"{at * step:.1f},{_HEIGHT - value * _HEIGHT / top:.1f}" for at, value in enumerate(values))
    return Curve(line, say("chart.took", least=min(values), greatest=max(values), last=values[-1]), tuple(values))
