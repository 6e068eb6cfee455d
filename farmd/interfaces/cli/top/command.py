# SPDX-License-Identifier: Apache-2.0
"""`farmctl top`: its options, and the choice between the live screen, text and JSON."""

from __future__ import annotations

import sys
import time
from typing import Annotated

import typer

from farmd.base.errors import FarmError
from farmd.interfaces.cli.output import envelope, print_note, say, say_json
from farmd.interfaces.cli.session import Session, verb


@verb(any_node=True, one_node=True)
def top(
    session: Session,
    once: Annotated[bool, typer.Option("--once", help="Print everything once, and end")] = False,
    clients: Annotated[bool, typer.Option("--clients", help="Show the busiest clients")] = False,
    interval: Annotated[
        float | None,
        typer.Option(
            "--interval",
            metavar="SECONDS",
            min=0.5,
            max=3600,
            help="The pause between updates. With --json or in a pipe, it makes the output repeat  [default: 2]",
        ),
    ] = None,
) -> None:
    """Watch the traffic and health of all services and nodes.

    Figures are means of the last ten seconds. SHARE is the part of the clients that is assigned to a node, and REAL its
    measured part of the requests. CONN/s are new connections, REQ/s answered requests, and BYTE/s data in both
    directions. TIME is the mean time from a request to the first byte of its answer. ERR are answers with an HTTP
    status of 5xx. A wider terminal has more columns.

    Keys: q quits, c shows the busiest clients, g changes the graph, n folds the nodes, p shows all problems with their
    remedies, and the arrows scroll. With --json or without a terminal, it prints once.
    """
    from rich.console import Console

    from farmd.interfaces.cli.top.live import LiveTop
    from farmd.interfaces.cli.top.polling import TopPoller, TopReading
    from farmd.interfaces.cli.top.screen import as_text, report_lines

    poller = TopPoller(session.client())
    first = poller.poll(with_clients=clients)
    console = Console(force_terminal=sys.stdout.isatty(), no_color=not session.style.colour)
    if sys.stdin.isatty() and console.is_terminal and not (once or session.json or console.is_dumb_terminal):
        LiveTop(console, poller, first, interval or 2.0).run()
        return
    pause_s = None if once else interval

    def print_reading(reading: TopReading) -> None:
        """Print `reading` once, as JSON or as text, without the live screen."""
        if session.json:
            say_json(envelope("Top", reading.as_data(), node=reading.seen.asked), stream=bool(pause_s))
            return
        with console.capture() as captured:
            console.print(as_text(report_lines(reading, console.width), is_ascii=console.options.ascii_only))
        say("\n".join(line.rstrip() for line in captured.get().splitlines()) + "\n" * bool(pause_s))

    print_reading(first)
    while pause_s:
        time.sleep(pause_s)
        try:
            print_reading(poller.poll(with_clients=clients))
        except FarmError as error:
            print_note(f"farmctl: {error}")
