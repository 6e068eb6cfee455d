# SPDX-License-Identifier: Apache-2.0
"""`farmctl apply`, `diff` and `confirm`: the cluster's one configuration."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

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
