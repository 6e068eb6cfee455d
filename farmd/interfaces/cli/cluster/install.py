# SPDX-License-Identifier: Apache-2.0
"""`farmctl node install` and `uninstall`: for a farmd that has come from pipx or pip, and not from a package."""

from __future__ import annotations

from typing import Annotated

import typer

from farmd.control.install import wheel
from farmd.interfaces.cli.session import Session, verb


@verb()
def install(session: Session) -> None:
    """After pipx or pip: install what the package would.

    Copies this farmd to /usr/lib/farmd, and sets up its systemd units, its group and its folders. `init` and `join` do
    that by themselves. Run it after `pipx reinstall`, on one node after the other: no client notices.
    """
    session.agree(wheel.plan_install)
    session.done(wheel.install())


@verb()
def uninstall(
    session: Session,
    purge: Annotated[
        bool, typer.Option("--purge", help="Also delete /etc/farmd with the cluster's keys, and /var/lib/farmd")
    ] = False,
) -> None:
    """Remove what `farmctl node install` has installed.

    The node hands its clients over first. Your services and their data stay. To take the node out of its cluster
    for good, first run `farmctl node remove NODE` on another one.
    """
    session.agree(lambda: wheel.plan_uninstall(purge=purge))
    wheel.uninstall(purge=purge)
    session.done("farmd is removed" + ("" if purge else "; /etc/farmd and /var/lib/farmd stay (--purge deletes them)"))
