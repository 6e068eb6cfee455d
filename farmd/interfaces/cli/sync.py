# SPDX-License-Identifier: Apache-2.0
"""`farmctl sync`: the same files on all nodes."""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import replace
from typing import Annotated

import typer

from farmd.base.findings.catalogue.applications import APPLICATION_ROLLS_BACK_ALONE
from farmd.base.net.codec import from_json
from farmd.config import stacks
from farmd.control.operations.deploying import sync as operation
from farmd.control.operations.deploying.deploy import publish_or_roll_back
from farmd.control.operations.progress import Progress, Steps
from farmd.interfaces.cli.consent import plan_text
from farmd.interfaces.cli.session import Session, verb
from farmd.model.plans import ChangePlan
from farmd.model.rolling import ReleaseOrder
from farmd.modules.apps import layout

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
    dry_run: Annotated[bool, typer.Option("--dry-run", "-n", help="Only show what was changed, and the plan")] = False,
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
    if dry_run:
        session.follow(_preview(session, _resolve_dot_paths(paths), accept, scan=scan, together=together))
    elif together:
        session.follow(
            operation.sync(session, "publish", _resolve_dot_paths(paths), note=message, accept=accept, scan=scan)
        )
    else:
        order = ReleaseOrder("publish", _resolve_dot_paths(paths), note=message, accept=accept)
        session.follow(publish_or_roll_back(session, order, scan=scan))


def _preview(
    session: Session, paths: list[str], accept: list[str] | None, *, scan: bool, together: bool
) -> Steps[None]:
    """Yield the changes that a publication of `paths` would have, and then its plan."""
    job = operation.FollowedJob(session, "compare", paths, accept=accept, scan=scan)
    yield from job.follow()
    result = job.result()
    plan = session.client().plan("sync", paths=paths, accept=accept, prefers_turns=not together).data
    if any(step["step"] == "changes" for step in job.steps):
        yield Progress("plan", plan_text(from_json(ChangePlan, plan)), kind="result")
    assert result.answer is not None
    yield replace(result, answer={**result.answer, "data": {**result.answer["data"], "plan": plan}})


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
        from farmd.interfaces.cli.stack import roll_back_stack

        roll_back_stack(session, applications[0], order)
    elif version and len(paths) == 1:
        from farmd.interfaces.cli.application import roll_back_application

        roll_back_application(session, applications[0], order)
    else:
        cause = "an application goes back alone, and to a version that is named"
        raise APPLICATION_ROLLS_BACK_ALONE.error(option="--path", cause=cause, application=applications[0])


@verb(any_node=True)
def discard(session: Session, paths: PathsArgument = None) -> None:
    """Undo what was changed on this node only. The changed files are kept in /var/lib/farmd/sync/kept."""
    session.follow(operation.sync(session, "discard", _resolve_dot_paths(paths), scan=True))
