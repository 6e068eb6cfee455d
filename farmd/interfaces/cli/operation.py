# SPDX-License-Identifier: Apache-2.0
"""The options `--attach`, `--resume` and `--abort`, which every command that begins a planned operation has."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any
from urllib.parse import quote

import typer

from farmd.base.findings.catalogue.runner import STEERING_USAGE
from farmd.interfaces.cli.session import ALL, Session

AttachOption = Annotated[bool, typer.Option("--attach", help="Follow the latest such operation, on any node")]
ResumeOption = Annotated[bool, typer.Option("--resume", help="Go on with it if it has stopped, and follow it")]
AbortOption = Annotated[bool, typer.Option("--abort", help="End it now, and undo what can be undone")]


def steered(
    session: Session,
    kind: str,
    attach: bool,
    resume: bool,
    abort: bool,
    *,
    subject: str = "",
    has_order: bool = False,
    changes: Mapping[str, Any] | None = None,
) -> bool:
    """Follow, resume or abort the operation of `kind` if one of those options is given, and return whether.

    With a `subject`, only an operation on that module, node or folder counts.
    `has_order` says that the arguments of a new operation are given, which these options exclude. A resumed operation
    gets `changes` in place of those fields of its order.
    """
    commands = [name for name, is_given in (("attach", attach), ("resume", resume), ("abort", abort)) if is_given]
    if len(commands) + (has_order or session.is_dry_run) > 1:
        raise STEERING_USAGE.error()
    if commands:
        from farmd.control.operations.follower import steer

        name = f"{kind}:{quote(subject, safe='')}" if subject else kind
        session.follow(steer(session.on(None) if session.node == ALL else session, name, commands[0], changes))
    return bool(commands)
