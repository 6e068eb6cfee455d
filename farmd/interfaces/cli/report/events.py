# SPDX-License-Identifier: Apache-2.0
"""`farmctl events`: lists a node's past events, and follows new events."""

from __future__ import annotations

import math
from collections.abc import Sequence
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, Annotated

from farmd.base.errors import DaemonUnreachable, TimedOut
from farmd.control.operations.progress import is_restarting, retry
from farmd.interfaces.cli.output import age, local_clock, print_note, say, say_json, table
from farmd.interfaces.cli.session import Session, verb, with_json_data

if TYPE_CHECKING:
    import typer

    from farmd.client import Client
    from farmd.model.answers import EventData

_LONG_POLL_S = 30.0
_PAGE = 1000
_RETRY_S = 1.0
_SUBJECT_KEYS = ("module", "mirror", "group", "member", "node", "server")
_FEW = 10
"""How many past events `--follow` begins with."""


@verb(any_node=True)
def events(
    session: Session,
    name: Annotated[
        str | None, typer.Argument(metavar="[NAME]", help="Only those of this module, mirror or node")
    ] = None,
    follow: Annotated[bool, typer.Option("-f", "--follow", help="Go on and show events as they happen")] = False,
    after: Annotated[
        int | None, typer.Option("--after", metavar="ID", min=0, help="Only events after this id, oldest first")
    ] = None,
    since: Annotated[
        float | None,
        typer.Option("--since", metavar="SECONDS", min=0, help="Only recent ones, such as 90, 10m or 2h"),
    ] = None,
    limit: Annotated[
        int | None,
        typer.Option(
            "-n",
            "--limit",
            metavar="N",
            min=1,
            max=_PAGE,
            help="At most N events  [default: 100; with -f, 10 past events]",
        ),
    ] = None,
) -> None:
    """Show what happened, as this node saw it, newest last.

    Each event has an id. Ids grow, even when farmd or the node is restarted. NAME is looked for in 1,000 events.
    """
    client, count = session.client(), limit or (_FEW if follow else 100)
    fetched = _PAGE if name or (follow and after is not None) else count
    answer = client.events(-fetched if after is None else after, fetched)
    page: Sequence[EventData] = answer.data["events"]
    shown = _events_about(name, page)
    if since is not None:
        start = datetime.fromisoformat(answer.generated_at).timestamp() - since
        shown = [event for event in shown if datetime.fromisoformat(event["at"]).timestamp() >= start]
    if after is None:
        shown = shown[-count:]
    if follow:
        while True:
            _print_events(session, shown)
            after = page[-1]["id"] if page else after or 0
            page = _wait_for_events(client, after)
            shown = _events_about(name, page)
    shown, now = shown[:count], answer.generated_at
    rows = [(str(event["id"]), f"{age(event['at'], now)} ago", event["type"], _event_text(event)) for event in shown]
    session.print_answer(
        with_json_data(answer, events=shown), table(("ID", "WHEN", "TYPE", "TEXT"), rows, right=("ID",))
    )


def _events_about(name: str | None, page: Sequence[EventData]) -> list[EventData]:
    """Return the events in `page` that concern the module, mirror, group or node `name`; all if `name` is None."""
    return [event for event in page if name is None or name in map(event["data"].get, _SUBJECT_KEYS)]


def _wait_for_events(client: Client, after: int) -> Sequence[EventData]:
    """Long-poll for the events after the id `after`; empty if none comes. If farmd restarts, say so and retry."""
    ask = partial(client.events, after, _PAGE, _LONG_POLL_S)
    try:
        return ask().data["events"]
    except (DaemonUnreachable, TimedOut) as error:
        print_note(f"farmctl: {error.cause}; waiting for it")
    return retry(ask, math.inf, is_restarting, _RETRY_S).data["events"]


def _print_events(session: Session, page: Sequence[EventData]) -> None:
    for event in page:
        if session.json:
            say_json(event, stream=True)
        else:
            say(f"{event['id']:>6}  {local_clock(event['at'])}  {event['type']:<20}  {_event_text(event)}")


def _event_text(event: EventData) -> str:
    by = event["data"].get("by")
    return f"{event['text']} (by {by})" if by else event["text"]
