# SPDX-License-Identifier: Apache-2.0
"""`farmctl why`: the stories of failovers, and farmd's decisions about a module."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Annotated

from farmd.base.errors import NotFound, Refused
from farmd.base.phrases import listed
from farmd.interfaces.cli.output import age, local_clock, table
from farmd.interfaces.cli.session import Session, names_in, verb, with_json_data
from farmd.status.diagnosis.echoes import began_at, echoes_of, last_cause

if TYPE_CHECKING:
    from collections.abc import Sequence

    import typer

    from farmd.model.answers import ModuleData
    from farmd.model.storydata import StoryData

_NOTHING = "nothing has failed over"


@verb(any_node=True)
def why(
    session: Session,
    name: Annotated[
        str | None, typer.Argument(metavar="[NAME|ID|last]", help="A module, a node, or a story's id")
    ] = None,
) -> None:
    """Say why a node was lost, or a module moved or restarted.

    Each failover has a story. Without an argument this lists them, each cause with its echoes beneath it: what only
    followed from it, such as a worker that lost its database. With a story's ID it also shows what each node did
    meanwhile, in milliseconds. `last` is the newest cause. With a NAME it lists the stories of that node or module, and
    why farmd stopped or restarted the module on this node.
    """
    client = session.client()
    answer = client.stories()
    stories = answer.data["stories"]
    if name not in (None, "last"):
        stories = [failover for failover in stories if name in (failover["about"], *failover["nodes"])]
    listing = _listing(stories, answer.node, answer.generated_at)
    if name not in (None, "last"):
        with suppress(NotFound, Refused):  # It is no module of this node.
            module = client.module(name)
            session.print_answer(module, "\n\n".join(filter(None, (listing, _decisions_text(module.data)))) or _NOTHING)
            return
    if name == "last" and (last := last_cause(stories)):
        _print_story(session, last["id"])
    elif name in (None, "last") or stories or name in names_in(client.status().data):
        session.print_answer(with_json_data(answer, stories=stories), listing or _NOTHING)
    else:
        _print_story(session, name)


@verb(any_node=True)
def notify(session: Session) -> None:
    """Send a test message to the recipients of [notify] in farm.toml, or else to root."""
    session.print_answer(session.client().test_story())


def _listing(stories: Sequence[StoryData], node: str, now: str) -> str:
    """Format `stories` as a table, with each cause above its echoes. `now` is the time on `node`."""
    known = {story["id"] for story in stories}
    rows = []
    for cause in (story for story in stories if story.get("echo_of") not in known):
        for story in (cause, *echoes_of(cause["id"], stories)):
            text = story["text"] if story is cause else f"  then {story['text']}"
            text += f" (after {story['echo_of']})" if story is cause and "echo_of" in story else ""
            rows.append((story["id"], f"{age(began_at(story, node), now)} ago", text))
    return table(("ID", "WHEN", "WHY"), rows) if rows else ""


def _decisions_text(module: ModuleData) -> str:
    """Format farmd's decisions about a module on one node, newest last, and what the module waits for now."""
    lines = []
    for decision in module["decisions"]:
        values = ", ".join(f"{name} = {value}" for name, value in decision["resources"].items())
        lines.append(f"{local_clock(decision['at'], '%Y-%m-%d %H:%M:%S')}  {decision['action']}: {decision['cause']}")
        if decision["rule"]:
            lines.append(f"{'':21}rule {decision['rule']}{f', because {values}' if values else ''}")
    if module["trouble"]:
        lines.append(f"{module['name']} {module['trouble']}")
    if module["waits_for"]:
        lines.append(f"{module['name']} waits: {module['waits_for']}")
    return "\n".join(lines)


def _print_story(session: Session, story_id: str) -> None:
    answer = session.client().story(story_id)
    session.print_answer(answer, render_story(answer.data))


def render_story(told: StoryData) -> str:
    """Format the story of a failover as text: its summary, its echoes, the timeline, and where the time went."""
    lines = [told["text"]]
    if "echo_of" in told:
        lines.append(f"This followed from another event: farmctl why {told['echo_of']}")
    lines += ["", f"{told['at']}, times in milliseconds from there"]
    if echoes := [(str(echo["at_ms"]), echo["id"], echo["text"]) for echo in told.get("echoes", ())]:
        lines += [table(("MS", "ID", "WHAT FOLLOWED"), echoes, right=("MS",)), ""]
    rows = [(str(row["at_ms"]), row["who"], row["what"]) for row in told["rows"]]
    lines.append(table(("MS", "WHO", "WHAT"), rows, right=("MS",)))
    if told["budget"]:
        lines += [
            "",
            table(("MS", "WHERE THE TIME WENT"), [(str(phase["ms"]), phase["what"]) for phase in told["budget"]]),
        ]
    if told["silent"]:
        lines += ["", f"{listed(told['silent'])} could not be asked. The story may change when a lost node is back."]
    return "\n".join(lines)
