# SPDX-License-Identifier: Apache-2.0
"""`farmctl block`: clients that all nodes refuse."""

from __future__ import annotations

from collections.abc import Sequence, Set
from pathlib import Path
from typing import Annotated

import typer

from farmd.base.findings.catalogue import blocking as catalogue
from farmd.base.terminal import printable
from farmd.config.network_list import NetworkList, read_networks
from farmd.interfaces.cli.output import local_clock
from farmd.interfaces.cli.session import Session, verb, with_json_data
from farmd.model.network.networks import contains, network_text, networks_around, pack_network
from farmd.model.refusals import MAX_BLOCKED, BlockData, LeftOutData, SourceKind, SparedKind, source_text

_MOMENT = "%Y-%m-%d %H:%M:%S"
_MOST_LEFT_OUT_LINES = 20
_SPARED_WORDS = {
    SparedKind.PRIVATE: "a private range",
    SparedKind.RESERVED: "a reserved range",
    SparedKind.NODES: "a network of the nodes",
    SparedKind.TRUSTED_PROXY: "a trusted proxy",
    SparedKind.EXEMPT: "exempt in client_limits",
}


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
        Path | None, typer.Option("--file", metavar="FILE", help="Read a list: lines, CSV or JSON; - is standard input")
    ] = None,
    name: Annotated[
        str | None, typer.Option("--name", metavar="LIST", help="The file replaces the list of this name")
    ] = None,
    jail: Annotated[
        str | None, typer.Option("--jail", metavar="JAIL", help="Act for this jail of this node's fail2ban")
    ] = None,
    allow: Annotated[bool, typer.Option("--allow", help="Let these clients pass, whatever blocks them")] = False,
    remove: Annotated[
        bool, typer.Option("--remove", help="End these blocks: of all sources, or of --name or --jail")
    ] = False,
    force: Annotated[
        bool, typer.Option("--force", help="Even if an entry is very wide, or a list seems cut off")
    ] = False,
    show: Annotated[
        bool, typer.Option("--list", help="Show all blocks, or those of these clients, in the form that --file reads")
    ] = False,
) -> None:
    """Refuse a client or a network on all nodes.

    Its packets to the VIPs are dropped, and its connections are reset. It still reaches the nodes' own addresses, and
    no node is ever refused. A block outlasts reboots, and reaches a node that is away when that returns.

    A client is refused while any source holds it: a person, a list or a jail. A file never blocks private ranges, the
    nodes' networks or trusted proxies.
    """
    if (name is not None) + (jail is not None) + allow > 1:
        raise catalogue.TWO_SOURCES.error()
    if show + remove + bool(for_s) > 1 or (show and (file or allow)):
        raise catalogue.BLOCK_USAGE.error()
    if show:
        _show_blocks(session, networks or [], name, jail)
        return
    if not (networks or file or (remove and (name or jail))):
        raise catalogue.BLOCK_USAGE.error()
    listing = NetworkList([]) if file is None else read_networks(Path("/dev/stdin") if str(file) == "-" else file)
    entries = None if file is None else listing.entries
    if (count := len(networks or ()) + len(listing.entries)) > MAX_BLOCKED:
        raise catalogue.TOO_MANY_BLOCKS.error(count=f"{count:,}", most=f"{MAX_BLOCKED:,}")
    if remove:
        session.print_answer(
            session.client().unblock(networks or [], file_entries=entries, name=name, jail=jail, allow=allow)
        )
        return
    if name and listing.cut_off_cause and not force:
        raise catalogue.LIST_CUT_OFF.error(name=name, cause=listing.cut_off_cause)
    answer = session.client().block(
        networks or [],
        for_s,
        file_entries=entries,
        name=name,
        jail=jail,
        allow=allow,
        force=force,
        lacks_line_end=bool(name) and listing.lacks_line_end,
    )
    session.print_answer(answer, "\n".join([answer.data["text"], *_left_out_lines(answer.data.get("left_out", []))]))


def _left_out_lines(left_out: Sequence[LeftOutData]) -> list[str]:
    """Return lines that name the entries of a file that were not blocked, or only in part, and why.

    The site's own networks come first, since a list rarely has them.
    """
    lines = []
    for overlap in sorted(left_out, key=lambda overlap: overlap["reason"] in (SparedKind.PRIVATE, SparedKind.RESERVED)):
        entry, spared = overlap["entry"], overlap["spared"]
        reason = _SPARED_WORDS[overlap["reason"]]
        if not contains(pack_network(spared), pack_network(entry)):
            lines.append(f"  {entry:<18}  its part {spared} is {reason}")
        else:
            lines.append(
                f"  {entry:<18}  is {reason}" if entry == spared else f"  {entry:<18}  is in {spared}, {reason}"
            )
    return lines if len(lines) <= _MOST_LEFT_OUT_LINES else [*lines[:_MOST_LEFT_OUT_LINES], "  ... --json names more"]


def _show_blocks(session: Session, clients: Sequence[str], name: str | None, jail: str | None) -> None:
    """Print the blocks that cover `clients` and belong to the list `name` or to `jail`. Without filters, print all."""
    covering_networks: set[str] = set()
    for client in clients:
        try:
            covering_networks.update(map(network_text, networks_around(pack_network(client.strip()))))
        except ValueError as error:
            raise catalogue.NOT_A_NETWORK.error(text=repr(client[:60]), cause=str(error)) from None
    source = (SourceKind.LIST, name) if name else (SourceKind.JAIL, jail) if jail else None
    answer = session.client().blocks()
    blocks = _filter_blocks(answer.data["blocks"], covering_networks, source)
    allowed = _filter_blocks(answer.data.get("allowed", []), covering_networks, source)
    lines = []
    for entry in blocks:
        comment = block_text(entry)
        lines += [f"{network:<18}  # {comment}" for network in entry["networks"]]
    if not blocks:
        lines.append("# no such block" if covering_networks or source else "# nothing is blocked")
    for entry in allowed:  # As comments, so that loading this output blocks none of them.
        lines += [f"# allowed: {network} {block_text(entry)}" for network in entry["networks"]]
    session.print_answer(with_json_data(answer, blocks=blocks, allowed=allowed), "\n".join(lines))


def _filter_blocks(
    entries: list[BlockData], around: Set[str], source: tuple[SourceKind, str] | None
) -> list[BlockData]:
    """Return the block `entries` of `source` (its kind and name), each reduced to its networks that are in `around`.

    Entries without such a network are dropped. An empty `around`, or a `source` of None, does not filter.
    """
    selected = []
    for entry in entries:
        networks = [network for network in entry["networks"] if network in around] if around else entry["networks"]
        if networks and source in (None, (entry.get("source"), entry.get("name"))):
            selected.append(entry | {"networks": networks})
    return selected


def block_text(entry: BlockData) -> str:
    """Return a phrase that says how long a block lasts, which source set it, and when."""
    end = f"until {local_clock(entry['until'], _MOMENT)}" if entry["until"] else "for good"
    return f"{end}, by {printable(source_text(entry))} at {local_clock(entry['at'], _MOMENT)}"
