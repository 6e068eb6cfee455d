# SPDX-License-Identifier: Apache-2.0
"""`farmctl patch`: an update, a command and a reboot on all nodes, one after the other, under traffic."""

from __future__ import annotations

import shlex
from typing import Annotated, Any

import typer

from farmd.base.findings.catalogue import kinds_by_code
from farmd.base.findings.catalogue.patching import PATCH_USAGE
from farmd.control.operations import follower
from farmd.interfaces.cli.operation import AbortOption, AttachOption, ResumeOption, steered
from farmd.interfaces.cli.session import Session, verb
from farmd.model.patching import COMMAND_S, HEALTHY_S, PatchOrder
from farmd.model.rolling import DRAIN_S


def _seconds_option(name: str, default_s: int, text: str, least_s: int = 1) -> Any:
    """Return an option for a time that is None unless given, so that a resumed patch keeps its own."""
    return typer.Option(name, metavar="SECONDS", min=least_s, help=f"{text} (default: {default_s})")


@verb()
def patch(
    session: Session,
    command: Annotated[
        list[str] | None,
        typer.Argument(metavar="[-- COMMAND...]", help="Runs as root on each node. A single word is a line for sh"),
    ] = None,
    update: Annotated[bool, typer.Option("--update", help="First update each node's packages, by apt or dnf")] = False,
    reboot: Annotated[bool, typer.Option("--reboot", help="Reboot each node afterwards")] = False,
    within: Annotated[
        int | None, _seconds_option("--within", DRAIN_S, "How long a node's requests get to end", least_s=0)
    ] = None,
    healthy_within: Annotated[
        int | None,
        _seconds_option("--healthy-within", HEALTHY_S, "How long a node gets to boot, and to become healthy"),
    ] = None,
    command_within: Annotated[
        int | None, _seconds_option("--command-within", COMMAND_S, "An update or command that runs longer is killed")
    ] = None,
    attach: AttachOption = False,
    resume: ResumeOption = False,
    abort: AbortOption = False,
) -> None:
    """Update one node after the other, run a command there, or reboot it.

    --update installs all updates but farmd's own, also new kernels, and asks nothing. It keeps edited configuration
    files, lists their new versions, and says which nodes need a reboot.

    Each node hands its clients and databases over first. It gets its clients back when it is healthy and its replicas
    are in sync. A primary comes after its standby, so a database moves once.

    The first failure stops the patch, and leaves that node drained. --resume goes on, with any new limits of time.
    The patch outlasts farmctl, and the reboot of this node. Ctrl-C stops it before the next node. --abort kills the
    command at once, and ends the patch's drain.
    """
    has_order = bool(command or update or reboot)
    if has_order == (attach or resume or abort):
        raise PATCH_USAGE.error()
    kinds_by_code()  # An error needs the catalogue, and the command may replace its files under this process.
    given = {
        "within_seconds": within,
        "healthy_within_seconds": healthy_within,
        "command_within_seconds": command_within,
    }
    limits = {name: seconds for name, seconds in given.items() if seconds is not None}
    if not steered(session, "patch", attach, resume, abort, changes=limits):
        words = command or []
        order = PatchOrder(words[0] if len(words) == 1 else shlex.join(words), reboot, update=update, **limits)
        session.follow(follower.start(session, "patch", order))
