# SPDX-License-Identifier: Apache-2.0
"""`farmctl events`: lists a node's past events, and follows new events."""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Annotated

from farmd.base.errors import DaemonUnreachable, TimedOut
from farmd.cli.output import age, local_clock, note, say, say_json, table
from farmd.cli.session import Session, verb
from farmd.operations.progress import is_restarting, retry

if TYPE_CHECKING:
    import typer

    from farmd.client import Client
    from farmd.model.answers import EventData

_LONG_POLL_S = 30.0
_PAGE = 1000
_RETRY_S = 1.0
_FEW = 10
"""How many past events `--follow` begins with."""


@verb(any_node=True)
def events(
    session: Session,
    follow: Annotated[bool, typer.Option("-f", "--follow", help="Go on and show events as they happen")] = False,
    after: Annotated[
        int | None, typer.Option("--after", metavar="ID", min=0, help="Only events after this id, oldest first")
    ] = None,
    limit: Annotated[
        int | None,
        typer.Option(
            "--limit",
            metavar="N",
            min=1,
            max=_PAGE,
            help="At most N events  [default: 100; with -f, 10 past events]",
        ),
    ] = None,
) -> None:
    """Show what happened, as this node saw it, newest last.

    Each event has an id. Ids grow, even when farmd or the server is restarted.
    """
    client = session.client()
    if follow:
        count = limit or _FEW
        _follow(session, client, -count if after is None else after)
        return
    count = limit or 100
    answer = client.events(-count if after is None else after, count)
    rows = [
        (str(e["id"]), f"{age(e['at'], answer.generated_at)} ago", e["type"], _text_with_author(e))
        for e in answer.data["events"]
    ]
    session.show(answer, table(("ID", "WHEN", "TYPE", "TEXT"), rows, right=("ID",)))


def _follow(session: Session, client: Client, after: int) -> None:
    """Print events forever. If farmd restarts, say so on stderr, and go on after the last printed event."""
    page: Sequence[EventData] = client.events(after, _PAGE).data["events"]
    while True:
        _print(session, page)
        after = page[-1]["id"] if page else max(after, 0)
        page = _next(client, after)


def _next(client: Client, after: int) -> Sequence[EventData]:
    ask = partial(client.events, after, _PAGE, _LONG_POLL_S)
    try:
        return ask().data["events"]
    except (DaemonUnreachable, TimedOut) as error:
        note(f"farmctl: {error.cause}; waiting for it")
    return retry(ask, math.inf, is_restarting, _RETRY_S).data["events"]


def _print(session: Session, page: Sequence[EventData]) -> None:
    for event in page:
        if session.json:
            say_json(event, stream=True)
        else:
            say(f"{event['id']:>6}  {local_clock(event['at'])}  {event['type']:<20}  {_text_with_author(event)}")


def _text_with_author(event: EventData) -> str:
    by = event["data"].get("by")
    return f"{event['text']} (by {by})" if by else event["text"]
