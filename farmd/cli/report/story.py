# SPDX-License-Identifier: Apache-2.0
"""`farmctl story`: why something failed over."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

from farmd.base.phrases import listed
from farmd.cli.output import age, table
from farmd.cli.session import Session, verb

if TYPE_CHECKING:
    import typer

    from farmd.model.storydata import StoryData

_TEST = "test"
_LAST = "last"


@verb(any_node=True)
def story(
    session: Session,
    which: Annotated[
        str | None,
        typer.Argument(
            metavar="[ID]",
            help=f"A story's id, or `{_LAST}`; `{_TEST}` sends a test message to the recipients that [notify] in "
            "farm.toml names  [default: list all]",
        ),
    ] = None,
) -> None:
    """Say why a node was lost, or why a module moved.

    The story also shows what each node did meanwhile, in milliseconds.
    """
    client = session.client()
    if which == _TEST:
        done = client.test_story()
        session.show(done, done.data["text"])
        return
    if which is None or which == _LAST:
        every = client.stories()
        stories = every.data["stories"]
        if which is None or not stories:
            rows = [(one["id"], f"{age(one['at'], every.generated_at)} ago", one["text"]) for one in stories]
            session.show(every, table(("ID", "WHEN", "WHY"), rows) if rows else "nothing has failed over")
            return
        which = stories[-1]["id"]
    answer = client.story(which)
    session.show(answer, render(answer.data))


def render(one: StoryData) -> str:
    """A story as text: the sentence, then the timeline."""
    lines = [one["text"], "", f"{one['at']}, times in milliseconds from there"]
    rows = [(str(row["at_ms"]), row["who"], row["what"]) for row in one["rows"]]
    lines.append(table(("MS", "WHO", "WHAT"), rows, right=("MS",)))
    if one["budget"]:
        lines += ["", table(("MS", "WHERE THE TIME WENT"), [(str(b["ms"]), b["what"]) for b in one["budget"]])]
    if one["silent"]:
        lines += ["", f"{listed(one['silent'])} could not be asked. The story may change when a lost node is back."]
    return "\n".join(lines)
