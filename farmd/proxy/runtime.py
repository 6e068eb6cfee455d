# SPDX-License-Identifier: Apache-2.0
"""Reads and steers a running HAProxy by its runtime API. Everything raises OSError if that does not answer."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from farmd.model.cluster.nodes import NodeId
from farmd.model.measured.proxy import NO_REQUESTS, RequestCounts
from farmd.proxy import template
from farmd.proxy.routing import ProxyRouting
from farmd.proxy.template import CHALLENGES, FIRST_CHOICES, NO_ADDRESS, REQUESTS, SOCKET, STREAMS, ProxySite

_ANSWER_S = 2.0
_COMMANDS_AT_ONCE = 50
"""A line of commands must fit into one of HAProxy's buffers."""
_MOST_STREAMS = 500
_GOOD_STATUSES = ("hrsp_1xx", "hrsp_2xx", "hrsp_3xx", "hrsp_4xx")
_HAS_STATUS = re.compile(r" meth=\d+ status=[2-5]\d\d ")
_FIRST_GET = re.compile(
    r"conn_retries=0\b.*?\n +backend=\S+ [^\n]*addr=\S+:(\d+)\n.*? nice=0 .*? meth=[012] status=-1 ", re.DOTALL
)
"""Matches in `show sess ID`: no retry yet, the local port, no mark against a retry, OPTIONS, GET or HEAD, and no
answer.
"""


@dataclass(frozen=True, slots=True)
class ServerReading:
    """One server of one backend."""

    address: str
    weight: int
    is_disabled: bool
    is_down: bool
    """HAProxy's own check fails."""
    waiting: int
    begun: int
    counts: RequestCounts
    response_mean_s: float


@dataclass(frozen=True, slots=True)
class ProxyReading:
    """HAProxy at one moment. Its counts begin anew with each `pid`."""

    pid: int
    digest: str
    servers: Mapping[str, Mapping[NodeId, ServerReading]]
    """By backend, those that have an address."""
    maps: Mapping[str, Mapping[str, str]]

    def counts(self, node: NodeId) -> RequestCounts:
        """Return the request counts of `node`, summed over both backends."""
        return sum((servers[node].counts for servers in self.servers.values() if node in servers), NO_REQUESTS)


async def read(site: ProxySite) -> ProxyReading:
    """Read the running HAProxy's counters, and the servers and maps that `commands_for` may change."""
    questions = ["show info", "show stat -1 4 -1", f"show map {FIRST_CHOICES}", f"show map {CHALLENGES}"]
    # An empty line ends each answer, so an empty answer is one newline.
    answers = re.findall(r"((?:.+\n)*)\n", await ask(site, questions))
    try:
        info, stat, *maps = answers[: len(questions)]
        facts = dict(re.findall(r"^(Pid|description): (.*)", info, re.MULTILINE))
        entries = [dict(line.split()[1:3] for line in text.splitlines()) for text in maps]
        by_name = dict(zip((FIRST_CHOICES, CHALLENGES), entries, strict=True))
        return ProxyReading(int(facts["Pid"]), facts.get("description", ""), _parse_servers(stat), by_name)
    except (LookupError, ValueError) as error:  # It has ended in mid-answer.
        raise OSError(f"HAProxy's answer is incomplete: {error!r}") from error


def _parse_servers(stat: str) -> dict[str, dict[NodeId, ServerReading]]:
    """Parse the CSV of HAProxy's `show stat` into the servers that have an address, by backend and node."""
    head, *lines = stat.splitlines()
    columns = head.removeprefix("# ").split(",")
    servers: dict[str, dict[NodeId, ServerReading]] = {REQUESTS: {}, STREAMS: {}}
    for line in lines:
        if line.partition(",")[0] in servers and f",{NO_ADDRESS}:" not in line:
            row = dict(zip(columns, line.split(","), strict=False))
            servers[row["pxname"]][NodeId(int(row["svname"].removeprefix("id")))] = _parse_server(row)
    return servers


def _parse_server(row: Mapping[str, str]) -> ServerReading:
    """Convert one row of HAProxy's `show stat` to a `ServerReading`."""

    def total(*columns: str) -> int:
        """Return the sum of these numeric `columns` of the row; an empty one counts as 0."""
        return sum(int(row[column] or 0) for column in columns)

    counts = RequestCounts(
        answered=total(*_GOOD_STATUSES),
        repeated=total("wredis"),
        lost=total("hrsp_5xx", "econ", "eresp"),
        bytes_in=total("bin"),
        bytes_out=total("bout"),
    )
    return ServerReading(
        address=row["addr"].rpartition(":")[0].strip("[]"),
        weight=total("uweight"),
        is_disabled=row["status"].startswith("MAINT"),
        is_down=row["status"].startswith("DOWN"),
        waiting=total("scur"),
        begun=total("stot"),
        counts=counts,
        response_mean_s=total("rtime") / 1000,
    )


def commands_for(
    site: ProxySite, reading: ProxyReading, routing: ProxyRouting, challenges: Mapping[str, str]
) -> Iterator[str]:
    """Yield the runtime commands that bring HAProxy from `reading` to `routing` and `challenges`.

    Servers are enabled before others are disabled, so that one is always there.
    """
    for backend, servers in reading.servers.items():
        for node, address in site.addresses.items():
            server = servers.get(node)
            name = f"{backend}/{template.server_name(node)}"
            if server is None or server.address != str(address):
                yield f"set server {name} addr {address}"
            if node in routing.weights and (server is None or server.weight != routing.weights[node]):
                yield f"set server {name} weight {routing.weights[node]}"
    enabled = {node for node, server in reading.servers[REQUESTS].items() if not server.is_disabled}
    for node in routing.weights.keys() - enabled:
        yield f"set server {REQUESTS}/{template.server_name(node)} state ready"
    for name, entries in ((FIRST_CHOICES, template.first_choices(routing)), (CHALLENGES, challenges)):
        present = reading.maps[name]
        yield from (f"del map {name} {key}" for key in present.keys() - entries.keys())
        for key, value in entries.items():
            if present.get(key) != value:
                yield f"{'set' if key in present else 'add'} map {name} {key} {value}"
    for node in enabled - routing.weights.keys():
        yield f"set server {REQUESTS}/{template.server_name(node)} state maint"


async def repeatable_ports(site: ProxySite, node: NodeId) -> set[int]:
    """Return the local ports of the requests that wait for an answer of `node`, and that HAProxy would retry."""
    return {int(first_get[1]) for stream in await _requests_at(site, node) if (first_get := _FIRST_GET.search(stream))}


async def count_answering(site: ProxySite, node: NodeId) -> int:
    """Return how many requests at a node have an answer that has begun: downloads, and streams of unknown kinds."""
    return sum(bool(_HAS_STATUS.search(stream)) for stream in await _requests_at(site, node))


async def _requests_at(site: ProxySite, node: NodeId) -> list[str]:
    """Return HAProxy's `show sess` text for each request that is under way at `node`, for `_MOST_STREAMS` at most."""
    at_node = f" be={REQUESTS} srv={template.server_name(node)} "
    streams = [line.partition(":")[0] for line in (await ask(site, ["show sess"])).splitlines() if at_node in line]
    details = await ask(site, [f"show sess {stream}" for stream in streams[:_MOST_STREAMS]])
    return details.split("\n\n")


async def ask(site: ProxySite, commands: Sequence[str]) -> str:
    """Send `commands` to HAProxy's runtime socket, and return its answers as one text."""
    answers = []
    for first in range(0, len(commands), _COMMANDS_AT_ONCE):
        async with asyncio.timeout(_ANSWER_S):
            reader, writer = await asyncio.open_unix_connection(site.folder / SOCKET)
            try:
                writer.write(";".join(commands[first : first + _COMMANDS_AT_ONCE]).encode() + b"\n")
                answers.append(await reader.read())
            finally:
                writer.close()
    return b"".join(answers).decode(errors="replace")
