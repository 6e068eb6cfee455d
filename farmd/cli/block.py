# SPDX-License-Identifier: Apache-2.0
"""`farmctl block`: clients that all nodes refuse."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from farmd.base.terminal import printable
from farmd.cli.output import local_clock
from farmd.cli.session import Session, verb
from farmd.config.network_list import read_networks
from farmd.findings.catalogue.blocking import BLOCK_USAGE, TOO_MANY_BLOCKS
from farmd.model.refusals import MAX_BLOCKED, BlockData

_MOMENT = "%Y-%m-%d %H:%M:%S"


@verb(any_node=True)
def block(
    session: Session,
    networks: Annotated[
        list[str] | None, typer.Argument(metavar="[ADDRESS|NETWORK]...", help="Such as 203.0.113.7 or 2001:db8:7::/48")
    ] = None,
    for_s: Annotated[
        int | None, typer.Option("--for", metavar="SECONDS", min=1, help="How long, such as 1h  [default: for good]")
    ] = None,
    file: Annotated[
        Path | None, typer.Option("--file", metavar="FILE", help="Read one entry from each line; - is standard input")
    ] = None,
    remove: Annotated[bool, typer.Option("--remove", help="End these blocks")] = False,
    show: Annotated[bool, typer.Option("--list", help="Show all blocks, in the form that --file reads")] = False,
) -> None:
    """Refuse a client or a network on all nodes.

    Its packets to the VIPs are dropped, and its connections are reset. It still reaches the nodes' own addresses, and
    no node is ever refused. A block outlasts reboots, and reaches a node that is away when that returns.
    """
    if show == bool(networks or file) or show + remove + bool(for_s) > 1:
        raise BLOCK_USAGE.error()
    if show:
        _list(session)
        return
    entries = list(networks or ())
    if file is not None:
        entries += read_networks(Path("/dev/stdin") if str(file) == "-" else file)
    if len(entries) > MAX_BLOCKED:
        raise TOO_MANY_BLOCKS.error(count=f"{len(entries):,}", most=f"{MAX_BLOCKED:,}")
    client = session.client()
    session.show(client.unblock(entries) if remove else client.block(entries, for_s))


def _list(session: Session) -> None:
    answer = session.client().blocks()
    lines = []
    for entry in answer.data["blocks"]:
        comment = block_text(entry)
        lines += [f"{network:<18}  # {comment}" for network in entry["networks"]]
    session.show(answer, "\n".join(lines) or "# nothing is blocked")


def block_text(entry: BlockData) -> str:
    """Say how long a block lasts, and who has made it."""
    end = f"until {local_clock(entry['until'], _MOMENT)}" if entry["until"] else "for good"
    return f"{end}, by {printable(entry['by'])} at {local_clock(entry['at'], _MOMENT)}"
