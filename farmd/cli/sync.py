# SPDX-License-Identifier: Apache-2.0
"""`farmctl sync`: the same files on all nodes."""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import Annotated, Any

import typer

from farmd.apps import layout
from farmd.base.errors import FarmError
from farmd.cli.module_text import shared_paths_table
from farmd.cli.session import Session, verb
from farmd.config import stacks
from farmd.findings.catalogue.applications import APPLICATION_ROLLS_BACK_ALONE
from farmd.model.rolling import ReleaseOrder
from farmd.operations import sync as operation
from farmd.operations.deploy import publish_or_roll_back

PathsArgument = Annotated[
    list[str] | None,
    typer.Argument(metavar="[PATH]...", help="Only these shared paths, or deployed folders", show_default=False),
]
LossOption = Annotated[
    list[str] | None,
    typer.Option(
        "--accept",
        metavar="overwrite|empty|stale|unhealthy",
        help="overwrite: set other nodes' unpublished changes aside; empty: publish an empty or unmounted directory; "
        "stale: give up a newer version that this node lacks; unhealthy: publish whatever the checks say",
    ),
]
NoteOption = Annotated[str, typer.Option("--message", "-m", metavar="TEXT", help="A note for the history")]


def _resolve_dot_paths(paths: list[str] | None) -> list[str]:
    """Return `paths` with those that begin with "." made absolute. The others stay as they were typed."""
    return [os.path.abspath(path) if path.startswith(".") else path for path in paths or ()]


@verb(any_node=True, one_node=True)
def publish(
    session: Session,
    paths: PathsArgument = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", "-n", help="Only show what was changed")] = False,
    message: NoteOption = "",
    accept: LossOption = None,
    scan: Annotated[
        bool, typer.Option("--scan", help="Look at every file, not only at those that inotify names")
    ] = False,
    together: Annotated[bool, typer.Option("--together", help="Switch all nodes at once, with their clients")] = False,
) -> None:
    """Publish this node's files as the next version. `farmctl sync` alone does this, too.

    Every node receives what has changed, and validates it. If one refuses, no node switches. A change that a program
    must load goes node by node, as with `farmctl deploy`. Any other reaches all nodes at once, and Ctrl-C does not
    stop it. If it breaks a check, all nodes go back. A node that is away gets no clients until it has caught up.

    A folder that `farmctl deploy` fills is left alone, unless PATH names that very folder.
    """
    if dry_run or together:
        action = "compare" if dry_run else "publish"
        session.follow(
            operation.sync(session, action, _resolve_dot_paths(paths), note=message, accept=accept, scan=scan)
        )
    else:
        order = ReleaseOrder("publish", _resolve_dot_paths(paths), note=message, accept=accept)
        session.follow(publish_or_roll_back(session, order, scan=scan))


@verb(any_node=True, one_node=True)
def status(session: Session) -> None:
    """Show each node's version of each shared path, and what was changed there."""
    local_answer = session.client().sync()
    names = [member["name"] for member in session.client().status().data["members"] if member["role"] == "node"]
    nodes: dict[str, Any] = {}
    unasked = []
    for name in names:
        try:
            nodes[name] = (local_answer if name == local_answer.node else session.on(name).client().sync()).data
        except FarmError as error:
            unasked.append(f"?  {name} cannot be asked: {error.cause}")
    copies = [(name, path) for name, data in nodes.items() for path in data["paths"]]
    text = shared_paths_table(copies, session.style) or "No path is shared. `farmctl help sync-files` says how."
    session.emit("SyncNodes", {"nodes": nodes}, "\n".join([text, *unasked]), node=local_answer.node)


@verb(any_node=True, one_node=True)
def rollback(
    session: Session,
    version: Annotated[
        int | None, typer.Argument(metavar="[VERSION]", min=1, help="By default the one before the newest")
    ] = None,
    paths: Annotated[list[str] | None, typer.Option("--path", metavar="PATH", help="Only this shared path")] = None,
    message: NoteOption = "",
    accept: LossOption = None,
) -> None:
    """Deploy the files of an earlier version as the next one, node by node.

    Without VERSION it never goes to a version that farmd has rejected, and changes nothing right after such an undo.
    certbot's directory and applications are left as they are, unless --path names them.
    """
    roll_back_release(session, version or 0, paths or (), message, accept or ())


def roll_back_release(
    session: Session, version: int = 0, paths: Sequence[str] = (), note: str = "", accept: Sequence[str] = ()
) -> None:
    """Deploy an earlier `version` of the shared `paths` node by node, with checks, and print the progress.

    Version 0 means the one before the newest, and no `paths` means all. `note` goes into the history, and `accept`
    lists the losses that the user accepts, as for `--accept`.
    """
    order = ReleaseOrder("rollback", _resolve_dot_paths(list(paths)), version=version, note=note, accept=list(accept))
    names = (layout.application_at(path) or stacks.stack_at(path) for path in order.paths or ())
    if not (applications := list(filter(None, names))):
        session.follow(publish_or_roll_back(session, order))
    elif version and len(paths) == 1 and stacks.stack_at(paths[0]):
        from farmd.cli.stack import roll_back_stack

        roll_back_stack(session, applications[0], order)
    elif version and len(paths) == 1:
        from farmd.cli.application import roll_back_application

        roll_back_application(session, applications[0], order)
    else:
        cause = "an application goes back alone, and to a version that is named"
        raise APPLICATION_ROLLS_BACK_ALONE.error(option="--path", cause=cause, application=applications[0])


@verb(any_node=True)
def discard(session: Session, paths: PathsArgument = None) -> None:
    """Undo what was changed on this node only. The changed files are kept in /var/lib/farmd/sync/kept."""
    session.follow(operation.sync(session, "discard", _resolve_dot_paths(paths), scan=True))
