# SPDX-License-Identifier: Apache-2.0
"""The screen of `farmctl top`, as lines. What is wrong comes first, and gets its room first. Pure."""

from __future__ import annotations

import textwrap
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from rich.text import Text

from farmd.base.phrases import counted, some_of
from farmd.base.terminal import printable
from farmd.cli.output import local_clock
from farmd.cli.top.polling import TopReading
from farmd.cli.top.table import BARS, TopTable
from farmd.diagnosis import Impact, NodeRow, ProblemCause, ServiceRow, ServiceState
from farmd.traffic.rates import count_text

_MARKS = {
    Impact.DOWN: ("!!", "bold red"),
    Impact.AT_RISK: ("!!", "bold red"),
    Impact.WARNING: ("!", "bold yellow"),
    Impact.PLANNED: ("·", "cyan"),
}
_KEYS = {"q": "quit", "c": "clients", "g": "graph", "n": "nodes", "p": "problems", "↑↓": "scroll"}
_ASCII = str.maketrans(f"{BARS}├└─·…→↑↓", "_.-=*#|`-.~>kj")
_MOST_CLIENTS = 20


@dataclass(slots=True)
class TopChoices:
    """What the person has chosen with the keys."""

    shows_clients: bool = False
    shows_problems: bool = False
    """Every cause with its whole remedy, in place of the table."""
    shows_nodes: bool | None = None
    """None: as many as fit."""
    graph: int = 0
    scroll: int = 0
    is_folded: bool = False
    """Set by `screen`: it has left nodes out."""


def report(reading: TopReading, width: int) -> list[Text]:
    """Return everything, for --once."""
    services = _ordered(reading)
    table = TopTable(services, reading.history, width, 0)
    rows = [line for one in services for line in table.lines(one, one.nodes)]
    top = [_headline(reading, width), *_problems(reading, width), Text(), _bar(table.head(), width)]
    below = _events(reading, width) if reading.clients is None else _clients(reading, width)
    return [*top, *rows, *_remarks(reading), Text(), *below]


def screen(reading: TopReading, choices: TopChoices, width: int, height: int, failure: str = "") -> list[Text]:
    """Return `height` lines. `failure` says why `reading` is old. It keeps `choices.scroll` within the rows."""
    top = [_headline(reading, width, is_old=bool(failure)), *_wrapped(failure, "!!", "bold red", width, 2)]
    fresh = len(top)
    below = []
    if choices.shows_problems:
        rows = _problems(reading, width) or [Text("Nothing is wrong.")]
        room = height - len(top) - 1
    else:
        services = _ordered(reading)
        table = TopTable(services, reading.history, width, choices.graph)
        most = max(3, height // 4)
        top += [*[*_brief_problems(reading, width, most), Text()][:most], _bar(table.head(), width)]
        below = _clients(reading, width) if choices.shows_clients else _events(reading, width)
        room = max(1, height - len(top) - 1 - min(len(below), height // (3 if choices.shows_clients else 8)))
        nodes = _unfolded(services, choices, room)
        choices.is_folded = any(len(nodes[one.name]) < len(one.nodes) for one in services)
        rows = [*(line for one in services for line in table.lines(one, nodes[one.name])), *_remarks(reading)]
    choices.scroll = max(0, min(choices.scroll, len(rows) - room))
    place = f"{choices.scroll + 1}-{choices.scroll + room} of {len(rows)}" if len(rows) > room else ""
    lines = [*top, *[*rows, Text()][choices.scroll : choices.scroll + room], *below, *[Text()] * height][: height - 1]
    if failure:
        lines[fresh:] = (Text(line.plain, "dim") for line in lines[fresh:])
    keys = Text("  ").join(Text.assemble((key, "bold cyan"), (f" {does}", "dim")) for key, does in _KEYS.items())
    return [*lines, _spread(keys, Text(place, "yellow"), width)]


def as_text(lines: Sequence[Text], *, is_ascii: bool = False) -> Text:
    """Join the lines. A console cuts each at its width."""
    text = Text("\n", no_wrap=True, overflow="crop" if is_ascii else "ellipsis").join(lines)
    if is_ascii:
        text.plain = text.plain.translate(_ASCII).encode("ascii", "replace").decode()
    return text


def _headline(reading: TopReading, width: int, *, is_old: bool = False) -> Text:
    seen = reading.seen
    badge = ("HEALTHY", "green") if seen.health.is_healthy else ("NOT HEALTHY", "red")
    word, colour = ("NO ANSWER", "red") if is_old else badge
    states = [f"{len(names)} {state}" for state in ServiceState if (names := seen.health.named(state))]
    facts = "" if is_old else f"  {len(seen.living)}/{len(seen.nodes)} nodes  {', '.join(states)}"
    left = Text.assemble((f" {word} ", f"black on {colour}"), " ", (_plain(seen.farm), "bold"), facts)
    return _spread(left, Text(f"{seen.asked} {local_clock(seen.at)}", "dim"), width)


def _ordered(reading: TopReading) -> list[ServiceRow]:
    """Return the services, those in trouble first. Traffic does not count, or rows would jump."""

    def urgency(service: ServiceRow) -> tuple[bool, bool, bool]:
        has_cause = any(row.code for row in service.nodes)
        return service.state is ServiceState.DOWN, service.state is ServiceState.AT_RISK, has_cause

    return sorted(reading.seen.rows.values(), key=urgency, reverse=True)


def _unfolded(services: Sequence[ServiceRow], choices: TopChoices, room: int) -> dict[str, Sequence[NodeRow]]:
    """Return the nodes to show of each service: those in trouble, and then all of as many services as fit."""
    if choices.shows_nodes is not None:
        return {one.name: one.nodes if choices.shows_nodes else () for one in services}
    shown: dict[str, Sequence[NodeRow]] = {one.name: [row for row in one.nodes if row.code] for one in services}
    room -= len(services) + sum(map(len, shown.values()))
    for one in services:
        if (more := len(one.nodes) - len(shown[one.name])) <= room or len(services) == 1:
            shown[one.name] = one.nodes if more <= room else sorted(one.nodes, key=lambda row: not row.code)
            room -= more
    return shown


def _problems(reading: TopReading, width: int) -> list[Text]:
    lines = []
    for cause in reading.seen.causes:
        lines += [*_cause(cause, width), *_remedy(cause, width)]
        if cause.problem.get("runbook"):
            lines.append(Text(f"   More: farmctl help {cause.code}", "dim"))
    return lines + [line for gap in reading.gaps for line in _wrapped(gap, "?", "bold yellow", width)]


def _brief_problems(reading: TopReading, width: int, room: int) -> list[Text]:
    """Return the gravest cause with its remedy, and as much of each of the others as fits."""
    causes = reading.seen.causes
    gaps = [line for gap in reading.gaps for line in _wrapped(gap, "?", "bold yellow", width, 1)]
    lines = _cause(causes[0], width, 3) if causes else []
    for most in (3, 2, 1):
        others = [line for cause in causes[1:] for line in _cause(cause, width, most)] + gaps
        if len(lines) + len(others) < room:
            break
    lines += _remedy(causes[0], width, 2 if len(lines) + len(others) + 2 <= room else 1) if causes else []
    del lines[room - bool(others) :]
    if len(lines) + len(others) > room:
        kept = room - len(lines) - 1
        others[kept:] = [Text(f"   {counted(len(others) - kept, 'more problem')}: press p", "yellow")]
    return lines + others


def _cause(cause: ProblemCause, width: int, most: int | None = None) -> list[Text]:
    mark, style = _MARKS[cause.impact]
    title = " on ".join(filter(None, (cause.code, some_of(cause.nodes, 3))))
    lines = _wrapped(f"{title}: {cause.text}", mark, style, width)
    if most and len(lines) > most:  # The table has the code, too. Only the text says what is wrong.
        return _wrapped(cause.text, mark, style, width, most)
    lines[0].stylize(style, 3, 3 + len(title))
    return lines


def _remedy(cause: ProblemCause, width: int, most: int | None = None) -> list[Text]:
    return [Text(line.plain, "dim") for line in _wrapped(cause.problem["next_step"], " →", "", width, most)]


def _remarks(reading: TopReading) -> Iterator[Text]:
    if not reading.seen.rows:
        yield Text("There is no service yet. `farmctl module add` lists ready ones.", "dim")
    elif reading.seen.status["delivery"] == "external":
        yield Text('With delivery "external" there is no filter, so farmd measures no traffic.', "dim")


def _events(reading: TopReading, width: int) -> list[Text]:
    lines = [Text.assemble(("EVENTS ", "bold"), ("─" * (width - 7), "dim"))]
    for one in reading.events:
        is_today = f"{one.at:%F}" == local_clock(reading.seen.at, "%F")
        when = f"{one.at:%H:%M:%S}" if is_today else f"{one.at:%b %d}  "
        style = {"down": "red", "served": "green"}.get(one.mark, "")
        text = _plain(f"{one.text} (by {one.by})" if one.by else one.text)
        lines.append(Text.assemble((when, "dim"), " ", (text, style), (f"  {one.nodes}", "dim")))
    return lines


def _clients(reading: TopReading, width: int) -> list[Text]:
    clients = (reading.clients or ())[:_MOST_CLIENTS]
    address_width = max([15, *(len(one.address) for one in clients)])
    service_width = max([7, *(len(one.service) for one in clients)])

    def line(address: str, service: str, figures: Sequence[str], nodes: str) -> Text:
        numbers = "".join(f"{one:>7}" for one in figures)
        return Text(f"{address:<{address_width}}  {service:<{service_width}}{numbers}  {nodes}")

    lines = [_bar(line("BUSIEST CLIENTS", "SERVICE", ("PKT/s", "BYTE/s", "CONN/s", "WAIT"), "NODES"), width)]
    for one in clients:
        figures = (one.packets_per_second, one.bytes_per_second, one.connections_per_second)
        lines.append(
            line(one.address, one.service, [*map(count_text, figures), str(one.waiting)], ", ".join(one.nodes))
        )
    if not clients:
        lines.append(Text("Sampling…" if reading.clients is None else "No packet came in the sampled second.", "dim"))
    return lines


def _wrapped(text: str, mark: str, style: str, width: int, most: int | None = None) -> list[Text]:
    parts = textwrap.wrap(_plain(text), max(10, width - 3), max_lines=most, placeholder=" …", break_on_hyphens=False)
    return [Text.assemble(("   " if at else f"{mark:<3}", style), part) for at, part in enumerate(parts)]


def _bar(head: Text, width: int) -> Text:
    return Text(head.plain.ljust(width), "black on cyan")


def _spread(left: Text, right: Text, width: int) -> Text:
    gap = width - left.cell_len - right.cell_len
    return Text.assemble(left, " " * gap, right) if gap > 0 else left


def _plain(text: str) -> str:
    """Return other people's text as one harmless line."""
    return " ".join(printable(text).split()).replace(" %", "%")
