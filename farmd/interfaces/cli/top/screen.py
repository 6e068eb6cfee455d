# SPDX-License-Identifier: Apache-2.0
"""The screen of `farmctl top`, as lines. What is wrong comes first, and gets its room first. Pure."""

from __future__ import annotations

import textwrap
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from rich.text import Text

from farmd.base.findings.applications import application_facts
from farmd.base.phrases import counted, some_of
from farmd.base.terminal import printable
from farmd.interfaces.cli.output import local_clock
from farmd.interfaces.cli.top.polling import TopReading
from farmd.interfaces.cli.top.table import BARS, TopTable
from farmd.status.diagnosis import Impact, NodeRow, ProblemCause, ServiceRow, ServiceState
from farmd.status.traffic.rates import count_text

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
    """The display options that the user has chosen with the keys."""

    shows_clients: bool = False
    shows_problems: bool = False
    """Show every cause with its whole remedy, in place of the table."""
    shows_nodes: bool | None = None
    """Whether to show the rows of nodes. None shows as many as fit."""
    graph: int = 0
    scroll: int = 0
    is_folded: bool = False
    """Whether the last drawn screen left nodes out."""


def report_lines(reading: TopReading, width: int) -> list[Text]:
    """Return the lines of the whole `reading` without a height limit, for output that is not the live screen."""
    services = _services_by_urgency(reading)
    table = TopTable(services, reading.history, width, 0)
    rows = _table_lines(table, services, {service.name: service.nodes for service in services}, _applications(reading))
    top = [_headline(reading, width), *_problem_lines(reading, width), Text(), _header_bar(table.head(), width)]
    below = _event_lines(reading, width) if reading.clients is None else _client_lines(reading, width)
    return [*top, *rows, *_no_traffic_remarks(reading), Text(), *below]


def screen_lines(reading: TopReading, choices: TopChoices, width: int, height: int, failure: str = "") -> list[Text]:
    """Lay `reading` out as the `height` lines of the live screen. `failure` says why `reading` is out of date.

    Also updates `choices`: it keeps `scroll` within the rows, and sets `is_folded`.
    """
    top = [_headline(reading, width, is_old=bool(failure)), *_wrapped(failure, "!!", "bold red", width, 2)]
    header_height = len(top)
    below = []
    if choices.shows_problems:
        rows = _problem_lines(reading, width) or [Text("Nothing is wrong.")]
        room = height - len(top) - 1
    else:
        services = _services_by_urgency(reading)
        table = TopTable(services, reading.history, width, choices.graph)
        most = max(3, height // 4)
        top += [*[*_brief_problems(reading, width, most), Text()][:most], _header_bar(table.head(), width)]
        below = _client_lines(reading, width) if choices.shows_clients else _event_lines(reading, width)
        room = max(1, height - len(top) - 1 - min(len(below), height // (3 if choices.shows_clients else 8)))
        applications = _applications(reading)
        nodes = _visible_nodes(services, choices, room - len(applications))
        choices.is_folded = any(len(nodes[service.name]) < len(service.nodes) for service in services)
        rows = [*_table_lines(table, services, nodes, applications), *_no_traffic_remarks(reading)]
    choices.scroll = max(0, min(choices.scroll, len(rows) - room))
    place = f"{choices.scroll + 1}-{choices.scroll + room} of {len(rows)}" if len(rows) > room else ""
    lines = [*top, *[*rows, Text()][choices.scroll : choices.scroll + room], *below, *[Text()] * height][: height - 1]
    if failure:
        lines[header_height:] = (Text(line.plain, "dim") for line in lines[header_height:])
    keys = Text("  ").join(Text.assemble((key, "bold cyan"), (f" {action}", "dim")) for key, action in _KEYS.items())
    return [*lines, _justify(keys, Text(place, "yellow"), width)]


def as_text(lines: Sequence[Text], *, is_ascii: bool = False) -> Text:
    """Join `lines` into one text whose lines are cut at the console's width.

    With `is_ascii`, bars, arrows and other non-ASCII characters are replaced by ASCII ones.
    """
    text = Text("\n", no_wrap=True, overflow="crop" if is_ascii else "ellipsis").join(lines)
    if is_ascii:
        text.plain = text.plain.translate(_ASCII).encode("ascii", "replace").decode()
    return text


def _headline(reading: TopReading, width: int, *, is_old: bool = False) -> Text:
    """Return the top line: a health badge, the cluster's name, counts of nodes and services, and the time.

    With `is_old` the last poll has failed: the badge says NO ANSWER, and the counts are left out.
    """
    seen = reading.seen
    badge = ("HEALTHY", "green") if seen.health.is_healthy else ("NOT HEALTHY", "red")
    word, colour = ("NO ANSWER", "red") if is_old else badge
    counts = Counter(service.state for service in seen.rows.values())
    states = [f"{counts[state]} {state}" for state in ServiceState if counts[state]]
    facts = "" if is_old else f"  {len(seen.living)}/{len(seen.nodes)} nodes  {', '.join(states)}"
    left = Text.assemble((f" {word} ", f"black on {colour}"), " ", (_sanitize(seen.farm), "bold"), facts)
    return _justify(left, Text(f"{seen.asked} {local_clock(seen.at)}", "dim"), width)


def _table_lines(
    table: TopTable,
    services: Sequence[ServiceRow],
    nodes: Mapping[str, Sequence[NodeRow]],
    applications: Mapping[str, Text],
) -> list[Text]:
    """Return the lines of `services`. Below each stand its `nodes` and its line in `applications`, both by its name."""
    lines = []
    for service in services:
        lines += table.lines(service, nodes[service.name])
        if service.name in applications:
            lines.append(applications[service.name])
    return lines


def _applications(reading: TopReading) -> dict[str, Text]:
    """Return by name a line for each application, with its first host, release, workers and timers."""
    lines = {}
    for application in reading.seen.health.applications:
        facts = (f"{label} {text}" for label, text in application_facts(application, reading.seen.at))
        lines[application["name"]] = Text("  " + " · ".join([*application["hosts"][:1], *facts]), "dim")
    return lines


def _services_by_urgency(reading: TopReading) -> list[ServiceRow]:
    """Return the services, those in trouble first. Traffic does not count, or rows would jump."""

    def urgency(service: ServiceRow) -> tuple[bool, bool, bool]:
        """Return the sort key of `service`: whether it is down, is at risk, or has a node with a problem."""
        has_cause = any(row.code for row in service.nodes)
        return service.state is ServiceState.DOWN, service.state is ServiceState.AT_RISK, has_cause

    return sorted(reading.seen.rows.values(), key=urgency, reverse=True)


def _visible_nodes(services: Sequence[ServiceRow], choices: TopChoices, room: int) -> dict[str, Sequence[NodeRow]]:
    """Return, by service name, the nodes to show: those in trouble, then all nodes of the services that fit.

    `room` is the number of screen lines for the table's rows. The user's choice in `choices.shows_nodes` overrides
    that.
    """
    if choices.shows_nodes is not None:
        return {service.name: service.nodes if choices.shows_nodes else () for service in services}
    shown: dict[str, Sequence[NodeRow]] = {
        service.name: [row for row in service.nodes if row.code] for service in services
    }
    room -= len(services) + sum(map(len, shown.values()))
    for service in services:
        if (more := len(service.nodes) - len(shown[service.name])) <= room or len(services) == 1:
            shown[service.name] = service.nodes if more <= room else sorted(service.nodes, key=lambda row: not row.code)
            room -= more
    return shown


def _problem_lines(reading: TopReading, width: int) -> list[Text]:
    """Return the lines of all causes with their whole remedies, and of what could not be asked."""
    lines = []
    for cause in reading.seen.causes:
        lines += [*_cause_lines(cause, width), *_remedy_lines(cause, width)]
        if cause.problem.get("runbook"):
            lines.append(Text(f"   More: farmctl help {cause.code}", "dim"))
    return lines + [line for gap in reading.gaps for line in _wrapped(gap, "?", "bold yellow", width)]


def _brief_problems(reading: TopReading, width: int, room: int) -> list[Text]:
    """Return at most `room` lines: the gravest cause with its remedy, and as much of the other causes as fits."""
    causes = reading.seen.causes
    gaps = [line for gap in reading.gaps for line in _wrapped(gap, "?", "bold yellow", width, 1)]
    lines = _cause_lines(causes[0], width, 3) if causes else []
    for most in (3, 2, 1):
        others = [line for cause in causes[1:] for line in _cause_lines(cause, width, most)] + gaps
        if len(lines) + len(others) < room:
            break
    lines += _remedy_lines(causes[0], width, 2 if len(lines) + len(others) + 2 <= room else 1) if causes else []
    del lines[room - bool(others) :]
    if len(lines) + len(others) > room:
        kept = room - len(lines) - 1
        others[kept:] = [Text(f"   {counted(len(others) - kept, 'more problem')}: press p", "yellow")]
    return lines + others


def _cause_lines(cause: ProblemCause, width: int, most: int | None = None) -> list[Text]:
    mark, style = _MARKS[cause.impact]
    title = " on ".join(filter(None, (cause.code, some_of(cause.nodes, 3))))
    lines = _wrapped(f"{title}: {cause.text}", mark, style, width)
    if most and len(lines) > most:  # The table has the code, too. Only the text says what is wrong.
        return _wrapped(cause.text, mark, style, width, most)
    lines[0].stylize(style, 3, 3 + len(title))
    return lines


def _remedy_lines(cause: ProblemCause, width: int, most: int | None = None) -> list[Text]:
    return [Text(line.plain, "dim") for line in _wrapped(cause.problem["next_step"], " →", "", width, most)]


def _no_traffic_remarks(reading: TopReading) -> Iterator[Text]:
    """Yield a remark if the table can show no traffic: there is no service, or the forwarding mode is `external`."""
    if not reading.seen.rows:
        yield Text("There is no service yet. `farmctl module add` lists ready ones.", "dim")
    elif reading.seen.status["delivery"] == "external":
        yield Text('With delivery "external" there is no filter, so farmd measures no traffic.', "dim")


def _event_lines(reading: TopReading, width: int) -> list[Text]:
    lines = [Text.assemble(("EVENTS ", "bold"), ("─" * (width - 7), "dim"))]
    for event in reading.events:
        is_today = f"{event.at:%F}" == local_clock(reading.seen.at, "%F")
        when = f"{event.at:%H:%M:%S}" if is_today else f"{event.at:%b %d}  "
        style = {"down": "red", "served": "green"}.get(event.mark, "")
        text = _sanitize(f"{event.text} (by {event.by})" if event.by else event.text)
        lines.append(Text.assemble((when, "dim"), " ", (text, style), (f"  {event.nodes}", "dim")))
    return lines


def _client_lines(reading: TopReading, width: int) -> list[Text]:
    clients = (reading.clients or ())[:_MOST_CLIENTS]
    address_width = max([15, *(len(client.address) for client in clients)])
    service_width = max([7, *(len(client.service) for client in clients)])

    def line(address: str, service: str, figures: Sequence[str], nodes: str) -> Text:
        numbers = "".join(f"{figure:>7}" for figure in figures)
        return Text(f"{address:<{address_width}}  {service:<{service_width}}{numbers}  {nodes}")

    lines = [_header_bar(line("BUSIEST CLIENTS", "SERVICE", ("PKT/s", "BYTE/s", "CONN/s", "WAIT"), "NODES"), width)]
    for client in clients:
        figures = (client.packets_per_second, client.bytes_per_second, client.connections_per_second)
        lines.append(
            line(
                client.address,
                client.service,
                [*map(count_text, figures), str(client.waiting)],
                ", ".join(client.nodes),
            )
        )
    if not clients:
        lines.append(Text("Sampling…" if reading.clients is None else "No packet came in the sampled second.", "dim"))
    return lines


def _wrapped(text: str, mark: str, style: str, width: int, most: int | None = None) -> list[Text]:
    parts = textwrap.wrap(_sanitize(text), max(10, width - 3), max_lines=most, placeholder=" …", break_on_hyphens=False)
    return [Text.assemble(("   " if index else f"{mark:<3}", style), part) for index, part in enumerate(parts)]


def _header_bar(head: Text, width: int) -> Text:
    return Text(head.plain.ljust(width), "black on cyan")


def _justify(left: Text, right: Text, width: int) -> Text:
    """Return a line of `width` with `left` and `right` at its two ends; only `left` if both do not fit."""
    gap = width - left.cell_len - right.cell_len
    return Text.assemble(left, " " * gap, right) if gap > 0 else left


def _sanitize(text: str) -> str:
    """Return untrusted `text` as a single line without control characters."""
    return " ".join(printable(text).split()).replace(" %", "%")
