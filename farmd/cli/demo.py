# SPDX-License-Identifier: Apache-2.0
"""`farmctl demo`: builds a farm on this machine, causes failures, and shows what clients saw."""

from __future__ import annotations

import typer

from farmd.cli.session import Session, verb


@verb()
def demo(session: Session) -> None:
    """Build a farm here, break it, and show what clients saw.

    Three nodes in network namespaces serve one VIP: a drain, a pulled cable, a frozen farmd, a dead web server. Exit
    0 only if every promise held. Needs root; leaves nothing behind, also after Ctrl-C.
    """
    from farmd.lab.demo import run

    raise typer.Exit(run(json_output=session.json))
