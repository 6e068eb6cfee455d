# SPDX-License-Identifier: Apache-2.0
"""`farmctl upgrade`: another version of farmd on all nodes, one after the other, under traffic."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from farmd.base.findings.catalogue import kinds_by_code
from farmd.control.operations import follower
from farmd.interfaces.cli.operation import AbortOption, AttachOption, ResumeOption, steered
from farmd.interfaces.cli.session import Session, verb
from farmd.model.operations import UpgradeOrder


@verb()
def upgrade(
    session: Session,
    packages: Annotated[
        list[Path] | None,
        typer.Argument(
            metavar="FILE...",
            readable=False,
            help="farmd's .deb or .rpm; one for each kind of node",
        ),
    ] = None,
    force: Annotated[
        bool, typer.Option("--force", help="Even if something is not healthy; nodes that are away keep their version")
    ] = False,
    attach: AttachOption = False,
    resume: ResumeOption = False,
    abort: AbortOption = False,
) -> None:
    """Install another version of farmd, node after node.

    farmctl checks each node before it upgrades the next node. If a node has a new problem after its upgrade,
    that node goes back to the old version by itself, and the upgrade ends there. If farmctl is killed, the upgrade
    goes on. A second run skips the nodes that have the new version.

    Each module of mode mirror is switched over once, so that its mirror runs the new version; a paused module is not.
    No other client notices.
    """
    kinds_by_code()  # An error needs the catalogue, and the upgrade replaces its files under this process.
    if steered(session, "upgrade", attach, resume, abort, has_order=bool(packages), changes={"force": force}):
        return
    if not packages:
        raise typer.BadParameter("name farmd's .deb or .rpm", param_hint="FILE...")
    if session.is_dry_run:
        from farmd.control.operations.nodes.upgrade import check_packages

        check_packages(session, packages)
    session.follow(follower.start(session, "upgrade", UpgradeOrder([str(file.absolute()) for file in packages], force)))
