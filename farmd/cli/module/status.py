# SPDX-License-Identifier: Apache-2.0
"""`farmctl module status`."""

from __future__ import annotations

from typing import Annotated

import typer

from farmd.cli.module.commands import module_names, show
from farmd.cli.report.status import list_modules
from farmd.cli.session import Session, verb


@verb(any_node=True)
def status(
    session: Session,
    module: Annotated[
        str | None, typer.Argument(metavar="[MODULE]", autocompletion=module_names, help="A module's name")
    ] = None,
) -> None:
    """Show this node's modules, or one with its checks."""
    if module is None:
        list_modules(session)
    else:
        show(session, module)
