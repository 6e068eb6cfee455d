# SPDX-License-Identifier: Apache-2.0
"""`farmctl debug explain`: which node serves a client, why, and what the program in the kernel says."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from ipaddress import ip_address
from typing import Annotated

import typer

from farmd.base.findings.catalogue.tools import FILTER_DISAGREES
from farmd.base.findings.catalogue.usage import BAD_ENDPOINT, BAD_PROTOCOL, PORT_OUT_OF_RANGE, SERVICE_PORT_MISSING
from farmd.interfaces.cli.block import block_text
from farmd.interfaces.cli.output import Style
from farmd.interfaces.cli.session import Session, verb
from farmd.model.cluster.buckets import BUCKETS
from farmd.model.explanation import Explanation, PlanesData
from farmd.model.network.question import PacketKind
from farmd.model.network.rules import Affinity, Protocol, at_port
from farmd.model.refusals import SourceKind

_BITMAPS: Sequence[tuple[str, str]] = (
    ("own", "own (accepts)"),
    ("held", "held (moved away, keeps its connections)"),
    ("fresh", "fresh (just received, the previous owner keeps its connections)"),
)


@dataclass(frozen=True, slots=True)
class Endpoint:
    """An address, with a port if one was written."""

    address: str
    port: int | None

    def __str__(self) -> str:
        return self.address if self.port is None else at_port(self.address, self.port)


_EXAMPLES = """\b
Examples:
  farmctl debug explain 203.0.113.7                                     who serves this client?
  farmctl debug explain 203.0.113.7:51514 192.0.2.10:443/tcp            ... this very connection?
  farmctl debug explain 203.0.113.7 192.0.2.10 --packet echo            who answers its ping?
  farmctl debug explain 203.0.113.7:5353 192.0.2.10:53/udp --id 4711    a datagram, by "packet-id"
  farmctl debug explain 203.0.113.7:5353 192.0.2.10:53/udp --packet later-fragment
  farmctl debug explain 203.0.113.7:51514 192.0.2.10:443 --packet icmp-error

\b
Packets:
  opening         a TCP SYN, or a UDP datagram
  following       a later segment of a TCP connection
  first-fragment  the first fragment of either
  later-fragment  another fragment, after the first
  lost-fragment   a later fragment that comes before its first one, or without it
  icmp-error      "unreachable" or "too big", about what the VIP sent to the client
  echo            a ping of the VIP
"""


@verb(any_node=True, epilog=_EXAMPLES)
def explain(
    session: Session,
    client: Annotated[
        str, typer.Argument(metavar="CLIENT[:PORT]", help="203.0.113.7, 203.0.113.7:51514, [2001:db8::7]:51514")
    ],
    service: Annotated[str | None, typer.Argument(metavar="VIP:PORT[/PROTO]", help="192.0.2.10:443/tcp")] = None,
    packet: Annotated[
        PacketKind, typer.Option("--packet", metavar="KIND", help="Which packet of the client: see the list below")
    ] = PacketKind.OPENING,
    identification: Annotated[
        int | None,
        typer.Option("--id", metavar="N", min=0, max=(1 << 32) - 1, help="The packet's id in the IP header"),
    ] = None,
) -> None:
    """Show which node serves a client, and why.

    To prove it, the filter that is loaded on this node classifies a made-up packet of that client. The packet is not
    sent or counted.
    """
    source = parse_endpoint(client)
    vip, protocol = (None, None) if service is None else parse_service(service, portless=packet is PacketKind.ECHO)
    answer = session.client().explain(
        source.address,
        source.port,
        vip.address if vip else None,
        vip.port if vip else None,
        protocol,
        None if packet is PacketKind.OPENING else packet,
        identification,
    )
    data = answer.data
    session.print_answer(answer, render_explanation(data, answer.node, session.style))
    if data["proof"] is not None and not data["proof"]["agrees"]:
        raise FILTER_DISAGREES.error(node=data["proof"]["node"])


def parse_endpoint(text: str) -> Endpoint:
    """Parse an IP address with an optional port; IPv6 with a port needs brackets. Raise BadRequest if it is invalid."""
    host, port = text, ""
    if text.startswith("["):
        host, bracket, port = text[1:].partition("]")
        if not bracket or (port and not port.startswith(":")):
            raise BAD_ENDPOINT.error(argument=text)
        port = port[1:] if port else ""
    elif text.count(":") == 1:
        host, _, port = text.partition(":")
        if not port:
            raise BAD_ENDPOINT.error(argument=text)
    try:
        address = str(ip_address(host))
        number = int(port) if port else None
    except ValueError as error:
        raise BAD_ENDPOINT.error(argument=text) from error
    if number is not None and not 0 <= number <= 65535:
        raise PORT_OUT_OF_RANGE.error(argument=text, port=number)
    return Endpoint(address, number)


def parse_service(text: str, *, portless: bool = False) -> tuple[Endpoint, str | None]:
    """Parse VIP:PORT with an optional /tcp or /udp into the endpoint and the protocol, which is None if not given.

    With `portless` the port may be missing. Raises BadRequest.
    """
    place, slash, name = text.partition("/")
    endpoint = parse_endpoint(place)
    if endpoint.port is None and not portless:
        raise SERVICE_PORT_MISSING.error(argument=text)
    if slash and name not in [protocol.value for protocol in Protocol]:
        raise BAD_PROTOCOL.error(argument=text, text=repr(name))
    return endpoint, name or None


def render_explanation(data: Explanation, node: str, style: Style) -> str:
    """Format farmd's explanation of which node serves a client as text. `node` is the node that answered."""
    client = Endpoint(data["client"], data["port"])
    owner = style(data["owner"], "bold") if data["owner"] else "no node"
    ignored = "  (the port does not count)" if data["affinity"] == Affinity.CLIENT_IP else ""
    lines = [f"client {client} -> {owner}"]
    lines += _refusal_lines(data, node, style)
    packet = data.get("packet", PacketKind.OPENING)
    if packet != PacketKind.OPENING:
        lines.append(_labelled_line("packet", packet))
    if data["rule"] is not None and packet == PacketKind.ECHO:
        lines.append(_labelled_line("rule", f"{data['rule']}  {data['vip']} is floating, so it takes all protocols"))
    elif data["rule"] is not None:
        service = at_port(data["vip"] or "any VIP", data.get("ports") or data["vport"])
        lines.append(
            _labelled_line("rule", f"{data['rule']}  {service}/{data['protocol']}, affinity {data['affinity']}")
        )
    elif packet != PacketKind.LOST_FRAGMENT:
        lines.append(
            _labelled_line("rule", f"none: this packet goes by the affinity of {data['vip']}, {data['affinity']}")
        )
    lines += [
        _labelled_line("key", f"{data['key']}{ignored}"),
        _labelled_line(
            "hash", f"siphash-1-3 = {data['hash']} -> bucket {data['bucket']} of {BUCKETS}, group {data['group']}"
        ),
        _labelled_line("owner", data["owner"] or "none"),
        _labelled_line("why", data["why"]),
        _labelled_line(node, _describe_bucket(data["planes"])),
    ]
    proof = data["proof"]
    if proof is None:
        lines.append(_labelled_line("proof", "none: no filter is loaded on this node"))
    else:
        agreed = (
            style("as the nodes agreed", "green") if proof["agrees"] else style("NOT what the nodes agreed on", "red")
        )
        reason = f" ({proof['reason']})" if proof["reason"] else ""
        reason += f", on to {proof['sent_to']}" if proof["sent_to"] else ""
        lines.append(
            _labelled_line("proof", f"the filter on {proof['node']} says {proof['verdict']}{reason}: {agreed}")
        )
    return "\n".join(lines)


def _refusal_lines(data: Explanation, node: str, style: Style) -> Iterator[str]:
    """Yield the lines of an explanation that tell which blocks, allowances and connection limits apply to the client.

    `node` is the node that gave the explanation `data`.
    """
    block = data.get("block")
    for hold in data.get("holds", [block] if block else []):
        entry = hold["networks"][0]
        if hold.get("source") == SourceKind.ALLOWED:
            yield _labelled_line("allowed", f"{block_text(hold)}; `farmctl block --allow --remove {entry}` ends that")
        elif block:
            ends = "ends that until the list is loaded again" if hold.get("source") == SourceKind.LIST else "ends that"
            yield _labelled_line(
                "refused", style(f"blocked {block_text(hold)}; `farmctl block --remove {entry}` {ends}", "red")
            )
    if block:
        yield _labelled_line(
            "", f"`farmctl block --allow {data['client']}` lets only this client in, whatever blocks it"
        )
    if not (limits := data.get("limits")):
        return
    allowed = [f"{limits['connections']} open"] if limits["connections"] else []
    allowed += [f"{limits['connections_per_second']} new a second"] if limits["connections_per_second"] else []
    text = f"connections on each node: {', '.join(allowed)}"
    if limits["is_exempt"] or limits["dry_run"]:
        text += "; this client is exempt" if limits["is_exempt"] else "; a dry run, which refuses none"
    elif data["proof"] and data["proof"]["reason"] == "drop-over-limit":
        yield _labelled_line("refused", style(f"it has reached a limit on {node}, so its new connections wait", "red"))
    elif data["owner"] not in (None, node):
        text += f"; add `--node {data['owner']}` to see whether it has reached them"
    yield _labelled_line("limits", text)


def _labelled_line(name: str, text: str) -> str:
    """Return an indented line with the label `name` in a fixed-width column, followed by `text`."""
    return f"  {name:<8}  {text}"


def _describe_bucket(bitmaps: PlanesData) -> str:
    marks = [text for name, text in _BITMAPS if bitmaps[name]]  # type: ignore[literal-required]
    return f"bucket is {' and '.join(marks)}" if marks else "bucket is neither owned nor held"
