# SPDX-License-Identifier: Apache-2.0
"""Reads and steers a running HAProxy by its runtime API. Everything raises OSError if that does not answer."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from operator import itemgetter

from farmd.model.cluster.nodes import NodeId
from farmd.model.measured.proxy import NO_REQUESTS, RequestCounts
from farmd.modules.proxy import template
from farmd.modules.proxy.template import (
    CHALLENGES,
    FIRST_CHOICES,
    HOLDS,
    NO_ADDRESS,
    SECURE_HOSTS,
    SOCKET,
    ProxyBackends,
    ProxySite,
    Routings,
)

_ANSWER_S = 2.0
_COMMANDS_AT_ONCE = 50
"""A line of commands must fit into one of HAProxy's buffers."""
_MOST_STREAMS = 500
_GOOD_STATUSES = ("hrsp_1xx", "hrsp_2xx", "hrsp_3xx", "hrsp_4xx")
_LOST = ("hrsp_5xx", "econ", "eresp")
_COLUMNS = ("addr", "status", "uweight", "scur", "stot", "rtime", "wredis", "bin", "bout", *_GOOD_STATUSES, *_LOST)
"""The columns of `show stat` that farmd reads. None of them changes while a server is idle."""
_MAPS = (FIRST_CHOICES, CHALLENGES, SECURE_HOSTS, HOLDS)
_SERVER = re.compile(r"id[0-9]+")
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

    def servers_of(self, backends: ProxyBackends) -> list[Mapping[NodeId, ServerReading]]:
        """Return the servers in each of one application's `backends`; none in a backend that HAProxy lacks."""
        return [self.servers.get(name, {}) for name in (backends.requests, backends.streams, backends.static)]

    def counts(self, backends: ProxyBackends, node: NodeId) -> RequestCounts:
        """Return the request counts of `node`, summed over one application's `backends`."""
        return sum((servers[node].counts for servers in self.servers_of(backends) if node in servers), NO_REQUESTS)


async def read(site: ProxySite) -> ProxyReading:
    """Read the running HAProxy's counters, and the servers and maps that `commands_for` may change."""
    questions = ["show info", "show stat -1 4 -1", *(f"show map {name}" for name in _MAPS)]
    # An empty line ends each answer, so an empty answer is one newline.
    answers = re.findall(r"((?:.+\n)*)\n", await ask(site, questions))
    try:
        info, stat, *maps = answers[: len(questions)]
        facts = dict(re.findall(r"^(Pid|description): (.*)", info, re.MULTILINE))
        # For a map that it does not use, HAProxy answers with a sentence.
        entries = [dict(re.findall(r"^0x\S+ (\S+) (\S+)", text, re.MULTILINE)) for text in maps]
        by_name = dict(zip(_MAPS, entries, strict=True))
        return ProxyReading(int(facts["Pid"]), facts.get("description", ""), _parse_servers(stat), by_name)
    except (LookupError, ValueError) as error:  # It has ended in mid-answer.
        raise OSError(f"HAProxy's answer is incomplete: {error!r}") from error


def _parse_servers(stat: str) -> dict[str, dict[NodeId, ServerReading]]:
    """Parse the CSV of HAProxy's `show stat` into farmd's servers that have an address, by backend and node."""
    head, *lines = stat.splitlines()
    columns = head.removeprefix("# ").split(",")
    places = [columns.index(column) for column in _COLUMNS]
    pick, last_place = itemgetter(*places), max(places)
    servers: dict[str, dict[NodeId, ServerReading]] = {}
    for line in lines:
        backend, server, _ = line.split(",", 2)
        if _SERVER.fullmatch(server):
            nodes = servers.setdefault(backend, {})
            if f",{NO_ADDRESS}:" not in line:
                nodes[NodeId(int(server.removeprefix("id")))] = _parse_server(pick(line.split(",", last_place + 1)))
    return servers


@lru_cache(maxsize=1024)
def _parse_server(values: tuple[str, ...]) -> ServerReading:
    """Convert the `values` of `_COLUMNS` in one row of HAProxy's `show stat` to a `ServerReading`."""
    row = dict(zip(_COLUMNS, values, strict=True))

    def total(*columns: str) -> int:
        """Return the sum of these numeric `columns` of the row; an empty one counts as 0."""
        return sum(int(row[column] or 0) for column in columns)

    counts = RequestCounts(
        answered=total(*_GOOD_STATUSES),
        repeated=total("wredis"),
        lost=total(*_LOST),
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
    site: ProxySite, reading: ProxyReading, routings: Routings, maps: Mapping[str, Mapping[str, str]]
) -> list[str]:
    """Return the runtime commands that bring HAProxy from `reading` to `routings`, and to the entries of `maps`.

    Servers are enabled before others are disabled or get the weight 0, so that one is always there. A backend that
    HAProxy has not loaded yet is left out.
    """
    commands: list[str] = []
    disabling: list[str] = []
    addresses = {node: str(address) for node, address in site.addresses.items()}
    for backends in map(ProxyBackends.of, site.upstreams):
        weights = routings[backends.requests].weights if backends.requests in routings else {}
        for backend in filter(reading.servers.__contains__, (backends.streams, *backends.awaited)):
            servers = reading.servers[backend]
            commands += _server_commands(backend, servers, addresses, weights)
            silenced = [node for node, server in servers.items() if server.weight and weights.get(node) == 0]
            disabling += [f"{_set_server(backend, node)} weight 0" for node in silenced]
            if backend == backends.streams:  # Its servers track the others.
                continue
            enabled = {node for node, server in servers.items() if not server.is_disabled}
            commands += [f"{_set_server(backend, node)} state ready" for node in weights.keys() - enabled]
            disabling += [f"{_set_server(backend, node)} state maint" for node in enabled - weights.keys()]
    for name, entries in {FIRST_CHOICES: template.first_choices(routings), **maps}.items():
        present = reading.maps[name]
        commands += [f"del map {name} {key}" for key in present.keys() - entries.keys()]
        for key, value in entries.items():
            if present.get(key) != value:
                commands.append(f"{'set' if key in present else 'add'} map {name} {key} {value}")
    return commands + disabling


def _server_commands(
    backend: str,
    servers: Mapping[NodeId, ServerReading],
    addresses: Mapping[NodeId, str],
    weights: Mapping[NodeId, int],
) -> Iterator[str]:
    """Yield the runtime commands that give the `servers` of `backend` these `addresses` and `weights`.

    A server that may be in use does not get the weight 0 yet.
    """
    for node, address in addresses.items():
        server = servers.get(node)
        if server is None or server.address != address:
            yield f"{_set_server(backend, node)} addr {address}"
        if node in weights and (server is None or (weights[node] and server.weight != weights[node])):
            yield f"{_set_server(backend, node)} weight {weights[node]}"


def _set_server(backend: str, node: NodeId) -> str:
    return f"set server {backend}/{template.server_name(node)}"


async def repeatable_ports(site: ProxySite, backend: str, node: NodeId) -> set[int]:
    """Return the local ports of the requests of `backend` that wait for `node`, and that HAProxy would retry."""
    streams = await _requests_at(site, [backend], node)
    return {int(first_get[1]) for stream in streams if (first_get := _FIRST_GET.search(stream))}


async def count_answering(site: ProxySite, backends: Collection[str], node: NodeId) -> int:
    """Return how many requests of `backends` at `node` have an answer that has begun, such as downloads."""
    return sum(bool(_HAS_STATUS.search(stream)) for stream in await _requests_at(site, backends, node))


async def _requests_at(site: ProxySite, backends: Collection[str], node: NodeId) -> list[str]:
    """Return HAProxy's `show sess` text for each request of `backends` at `node`, for `_MOST_STREAMS` at most."""
    marks = [f" be={backend} srv={template.server_name(node)} " for backend in backends]
    lines = (await ask(site, ["show sess"])).splitlines()
    streams = [line.partition(":")[0] for line in lines if any(mark in line for mark in marks)]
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
