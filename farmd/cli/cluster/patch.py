# SPDX-License-Identifier: Apache-2.0
"""`farmctl patch`: a command and a reboot on all nodes, one after the other, under traffic."""

from __future__ import annotations

import shlex
from dataclasses import asdict
from typing import Annotated

import typer

from farmd.cli.options import WithinOption
from farmd.cli.session import Session, verb
from farmd.findings.catalogue import kinds_by_code
from farmd.findings.catalogue.patching import PATCH_USAGE
from farmd.model.patching import HEALTHY_S, PatchOrder
from farmd.model.rolling import DRAIN_S
from farmd.operations.patch_follower import follow_patch, resume_patch


@verb()
def patch(
    session: Session,
    command: Annotated[
        list[str] | None,
        typer.Argument(metavar="[-- COMMAND...]", help="Runs as root on each node. A single word is a line for sh"),
    ] = None,
    reboot: Annotated[bool, typer.Option("--reboot", help="Reboot each node after the command")] = False,
    resume: Annotated[
        bool, typer.Option("--resume", help="Follow the last patch, and go on if it has stopped")
    ] = False,
    within: WithinOption = DRAIN_S,
    healthy_within: Annotated[
        int,
        typer.Option(
            "--healthy-within", metavar="SECONDS", min=1, help="How long a node gets to boot, and to become healthy"
        ),
    ] = HEALTHY_S,
) -> None:
    """Run a command on one node after the other, and reboot each.

    Each node hands its clients and databases over first. It gets its clients back when it is healthy and all replicas
    are in sync. A primary comes after its standby, so a database moves once.

    The first failure stops the patch, and leaves that node drained. The patch goes on if farmctl is killed, and after
    the reboot of this node. Ctrl-C stops it before the next node.
    """
    if resume == bool(command or reboot):
        raise PATCH_USAGE.error()
    kinds_by_code()  # An error needs the catalogue, and the command may replace its files under this process.
    if resume:
        session.follow(resume_patch(session))
        return
    words = command or []
    order = PatchOrder(words[0] if len(words) == 1 else shlex.join(words), reboot, within, healthy_within)
    session.patient(20).client().begin_patch(**asdict(order))
    session.follow(follow_patch(session))
