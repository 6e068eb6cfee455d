# SPDX-License-Identifier: Apache-2.0
"""`farmctl status NAME`: all about one module, mirror or shared path."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

from farmd.base.terminal import printable
from farmd.cli.module_text import modules_table
from farmd.cli.output import table
from farmd.cli.session import Session, verb

if TYPE_CHECKING:
    import typer

_CHECK_COLOURS = {"up": "green", "down": "red", "init": "yellow"}


@verb(any_node=True)
def modules(session: Session, module: Annotated[str | None, typer.Argument(metavar="[MODULE]")] = None) -> None:
    """Show this node's modules, or one with its checks."""
    if module is None:
        every = session.client().modules()
        found = every.data["modules"]
        shown = modules_table(found, every.generated_at, session.style)
        session.show(every, shown if found else "This node has no modules. `farmctl module add` shows ready ones.")
        return
    answer = session.client().module(module)
    data, style = answer.data, session.style
    lines = [modules_table([data], answer.generated_at, style)]
    lines += [f"  {name:<9} {', '.join(data[name])}" for name in ("services", "vips") if data[name]]
    if data["checks"]:
        rows = [(printable(check["resource"]), check["state"], printable(check["text"])) for check in data["checks"]]
        lines += ["", table(("RESOURCE", "STATE", "SEEN"), rows, style=style, colours=_CHECK_COLOURS)]
    session.show(answer, "\n".join(lines))
