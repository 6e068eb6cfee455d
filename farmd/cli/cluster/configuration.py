# SPDX-License-Identifier: Apache-2.0
"""`farmctl apply`, `diff`, `history`, `rollback` and `confirm`: the cluster's one configuration."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Annotated

import typer

from farmd.cli.options import agree
from farmd.cli.output import table
from farmd.cli.session import Session, verb
from farmd.operations import change

FileArgument = Annotated[
    Path | None, typer.Argument(metavar="FILE", readable=False, help="A farm.toml  [default: this node's own]")
]
AloneOption = Annotated[
    bool,
    typer.Option(
        "--alone",
        help="Change it even if most nodes cannot be reached. If they get another change, the later change wins",
    ),
]


@verb(any_node=True)
def apply(
    session: Session,
    file: FileArgument = None,
    confirm: Annotated[
        int,
        typer.Option(
            "--confirm",
            metavar="SECONDS",
            min=0,
            help="Undo the change after this time, unless you run `farmctl confirm`. "
            "New keys stay, and so do the servers' new names and addresses",
        ),
    ] = 0,
    alone: AloneOption = False,
) -> None:
    """Bring this node's farm.toml and modules to all nodes.

    First every node that can be reached checks the files. If the files have an error, nothing changes. No connection
    is reset, unless `farmctl diff` says so. A node that is off gets the files before it serves again.
    """
    session.follow(change.apply(session, farm_toml=_text(file), confirm_s=confirm, alone=alone))


@verb(any_node=True)
def diff(session: Session, file: FileArgument = None) -> None:
    """Show what `farmctl apply` would change, and all errors."""
    answer = change.patient_client(session).compare_configuration(farm_toml=_text(file))
    others = [
        f"{name} has loaded other files, which `farmctl apply` here replaces. See `farmctl --node {name} diff`"
        for name in answer.data.get("differing", ())
    ]
    parts = [answer.data["difference"], answer.data.get("node_edit"), *others]
    session.show(answer, "\n\n".join(filter(None, parts)) or "nothing would change")


@verb(any_node=True)
def history(
    session: Session,
    revision: Annotated[int | None, typer.Argument(metavar="REVISION", help="Show what this revision changed")] = None,
) -> None:
    """Show who changed the configuration, when and what."""
    if revision is not None:
        answer = session.client().revision(revision)
        session.show(answer, answer.data["difference"] or f"revision {revision} changed no file")
        return
    answer = session.client().revisions()
    rows = [(str(one["number"]), one["made_at"], one["made_by"], one["why"]) for one in answer.data["revisions"]]
    shown = table(("REVISION", "AT", "BY", "WHAT"), rows, right=("REVISION",))
    session.show(answer, shown if rows else "nobody has applied a change yet")


@verb(any_node=True)
def rollback(
    session: Session,
    revision: Annotated[int | None, typer.Argument(metavar="REVISION", help="[default: the one before]")] = None,
    alone: AloneOption = False,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not ask")] = False,
) -> None:
    """Undo the last change of the configuration.

    At a terminal it shows what it would undo, and asks. To undo a deployment or a publication of files, use
    `farmctl sync rollback`.

    If you made the change with `farmctl apply`, a second rollback undoes the first one. To go further back, name a
    REVISION that `farmctl history` shows. The keys, the nodes and their addresses stay as they are now.

    To take a module of mode mirror away, use `farmctl module remove`. To bring it back, use `farmctl module add`.
    """
    asks = sys.stdin.isatty() and not (yes or session.json)
    session.follow(change.rollback(session, revision, alone=alone, agree=agree if asks else None))


@verb(any_node=True)
def confirm(session: Session, alone: AloneOption = False) -> None:
    """Keep what `farmctl apply --confirm` has changed.

    Fails if the time is over, and farmd has taken the change back.
    """
    session.follow(change.apply(session, confirm=True, alone=alone))


def _text(file: Path | None) -> str | None:
    """The text of `file`. farmctl checks it before farmd does, so that an error names `file`."""
    if file is None:
        return None
    from farmd.config.farm import reader
    from farmd.config.toml_text import read_text

    text = read_text(file, "Name another one.")
    reader.parse(text, file)
    return text
