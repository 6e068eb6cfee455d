# SPDX-License-Identifier: Apache-2.0
"""`farmctl apply` and `cluster confirm`: the cluster's one configuration."""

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
    dry_run: Annotated[
        bool, typer.Option("--dry-run", "-n", help="Only show what would change, and all errors")
    ] = False,
    confirm: Annotated[
        int,
        typer.Option(
            "--confirm",
            metavar="SECONDS",
            min=0,
            help="Undo the change after this time, unless you run `farmctl cluster confirm`. "
            "New keys stay, and so do the nodes' new names and addresses",
        ),
    ] = 0,
    alone: AloneOption = False,
) -> None:
    """Bring this node's farm.toml and modules to all nodes.

    First every node that can be reached checks the files. If the files have an error, nothing changes. No connection
    is reset, unless --dry-run says so. A node that is off gets the files before it serves again.
    """
    if dry_run:
        _show_difference(session, file)
    else:
        session.follow(change.apply(session, farm_toml=_text(file), confirm_s=confirm, alone=alone))


def _show_difference(session: Session, file: Path | None) -> None:
    answer = change.patient_client(session).compare_configuration(farm_toml=_text(file))
    others = [
        f"{name} has loaded other files, which `farmctl apply` here replaces. "
        f"See `farmctl --node {name} apply --dry-run`"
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
