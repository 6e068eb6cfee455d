# SPDX-License-Identifier: Apache-2.0
"""Small charts of the latest results, as SVG points, each with its numbers in words. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import zip_longest

from farmd.interfaces.console.texts import say

_WIDTH, _HEIGHT = 60, 20


@dataclass(frozen=True, slots=True)
class Curve:
    """For a polyline in a view box of 60 by 20; `summary` has the least, the greatest and the last number."""

    points: str
    summary: str
    values: tuple[float, ...] = ()
    """The plotted numbers, oldest first."""


@dataclass(frozen=True, slots=True)
class ChartNumbers:
    """The numbers of charts as a table: a column each, below its name, and a row for each moment, newest first."""

    title: str
    ago: str
    """What the first column counts."""
    names: tuple[str, ...]
    rows: tuple[tuple[float | str, tuple[float | None, ...]], ...]


def numbers(title: str, ago: str, curves: Iterable[tuple[str, Curve | None]]) -> ChartNumbers | None:
    """Return the values of charts as a table, with a column for each of `curves` and the newest row first.

    `curves` has (column name, curve) pairs; those whose curve is None are left out, and if all are, the result is None.
    `title` names the chart, and `ago` heads the first column, which counts the rows back from now.
    """
    drawn = [(name, named_curve.values[::-1]) for name, named_curve in curves if named_curve is not None]
    rows = tuple(enumerate(zip_longest(*(values for _, values in drawn))))
    return ChartNumbers(say("chart.numbers", of=title), ago, tuple(name for name, _ in drawn), rows) if drawn else None


def curve(values: Sequence[float]) -> Curve | None:
    """Plot a check's durations `values` in milliseconds, oldest first, as a curve; None for fewer than two."""
    if len(values) < 2:
        return None
    top, step = max(*values, 1), _WIDTH / (len(values) - 1)
    line = " ".join(f"{index * step:.1f},{_HEIGHT - value * _HEIGHT / top:.1f}" for index, value in enumerate(values))
    return Curve(line, say("chart.took", least=min(values), greatest=max(values), last=values[-1]), tuple(values))
