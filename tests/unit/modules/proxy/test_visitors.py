# SPDX-License-Identifier: Apache-2.0
"""With the defaults, an application's sessions in memory work: real HAProxies on three nodes, also behind a CDN."""

import asyncio
import random
import secrets
from collections import Counter
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, closing, suppress
from dataclasses import dataclass, field

import pytest

from farmd.config.app.reader import parse_app
from farmd.lab.pool import read_head
from farmd.modules.apps.translation import module_changes, module_values
from tests.unit.modules.proxy.rig import NETWORK, NODES, PORT, ProxyRig, proxy_rig

HOST = "chat.example.com"
MODULES = module_changes(parse_app(f'name = "chat"\nhosts = ["{HOST}"]\n[web]\ncommand = "node server.js"\n'), {})
EDGES = (f"{NETWORK}.200", f"{NETWORK}.201", f"{NETWORK}.202")
TRUSTED = f'trusted_proxies = ["{NETWORK}.200/30"]'
ADDRESSES = [f"203.0.113.{number}" for number in range(1, 41)] + [f"2001:db8:{number}::7" for number in range(1, 21)]
CACHEABLE = {"cache-control": "public, max-age=600"}
FRAMING = {"", "node", "content-length", "connection"}


@dataclass
class Chat:
    """The application on one node. /login begins a session in its memory, and /inbox needs one."""

    node: str
    is_broken: bool = False
    sessions: set = field(default_factory=set)
    clients: set = field(default_factory=set)

    async def serve(self, reader, writer):
        with closing(writer), suppress(OSError, EOFError):
            line, request = await read_head(reader)
            self.clients.add(request.get("x-forwarded-for"))
            status, headers = self._answer(line.split()[1], request.get("cookie"))
            lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
            writer.write(f"HTTP/1.1 {status} X\r\nNode: {self.node}\r\n{lines}Content-Length: 0\r\n\r\n".encode())

    def _answer(self, path, cookie):
        if self.is_broken:
            return 500, {}
        if path == "/login":
            self.sessions.add(session := f"session={secrets.token_hex()}")
            return 200, {"set-cookie": session}
        if path == "/inbox":
            return 200 if cookie in self.sessions else 401, {}
        return 200, CACHEABLE if path == "/news" else {}


class Cluster:
    """Each node's proxy has a port of its own here, and each request enters at any of them."""

    def __init__(self, rigs, chats):
        self.rigs, self.chats = rigs, chats
        self._draw = random.Random(1)

    async def give(self, weights):
        for rig in self.rigs:
            await rig.give((100, 100, 100), chat=weights)

    async def ask(self, method, path, *lines, source=None):
        """Ask from `source`, or from any of the CDN's edges."""
        source = source or self._draw.choice(EDGES)
        port = PORT + self._draw.randrange(len(self.rigs))
        return await self.rigs[0].ask(method, path, *lines, source=source, port=port, host=HOST)

    async def log_in(self, addresses):
        """Return for each visitor of the CDN its node, and the headers of its further requests."""
        sessions = {}
        for address in addresses:
            reply = await self.ask("POST", "/login", f"X-Forwarded-For: {address}")
            sessions[address] = reply.node, (f"X-Forwarded-For: {address}", f"Cookie: {reply.headers['set-cookie']}")
        return sessions


@asynccontextmanager
async def chat_cluster(settings=""):
    async with proxy_rig() as first, AsyncExitStack() as stack:
        rigs = [first]
        for node in NODES[1:]:
            rigs.append(await stack.enter_async_context(aclosing(ProxyRig(first.folder / node))))
        chats = {node: Chat(node) for node in NODES}
        port = module_values(MODULES["chat"])["site"]["port"]
        for number, (node, rig) in enumerate(zip(NODES, rigs, strict=True)):
            rig.listeners["chat"] = await asyncio.start_server(chats[node].serve, f"{NETWORK}.{number + 1}", port)
        for number, rig in enumerate(rigs):
            options = {"sites": MODULES, "has_to": False, "affinity": None, "me": number}
            await stack.enter_async_context(rig.farmd(settings, ports=(PORT + number,), **options))
        cluster = Cluster(rigs, chats)
        await cluster.give((100, 100, 100))
        yield cluster


BEHIND_A_CDN = pytest.mark.parametrize("settings", ["", TRUSTED], ids=["unknown CDN", "trusted CDN"])


async def test_a_visitor_keeps_its_session_at_every_nodes_proxy():
    async with chat_cluster() as cluster:
        homes = set()
        for source in (f"{NETWORK}.{number}" for number in range(110, 150)):
            login = await cluster.ask("POST", "/login", source=source)
            homes.add(login.node)
            for accept in ("text/html", "text/event-stream") * 2:
                lines = (f"Cookie: {login.headers['set-cookie']}", f"Accept: {accept}")
                assert (await cluster.ask("GET", "/inbox", *lines, source=source)).status == 200
        assert homes == set(NODES)


@BEHIND_A_CDN
async def test_the_visitors_of_a_cdn_spread_and_keep_their_sessions_until_their_own_node_goes(settings):
    async with chat_cluster(settings) as cluster:
        sessions = await cluster.log_in(ADDRESSES)
        homes = Counter(node for node, _ in sessions.values())
        assert min(homes[node] for node in NODES) >= len(ADDRESSES) / 6
        for _, lines in list(sessions.values()) * 4:
            assert (await cluster.ask("GET", "/inbox", *lines)).status == 200

        await cluster.give((100, 0, 100))
        for node, lines in sessions.values():
            assert (await cluster.ask("GET", "/inbox", *lines)).status == (401 if node == "node2" else 200)
        moved = await cluster.log_in(address for address, (node, _) in sessions.items() if node == "node2")
        assert {node for node, _ in moved.values()} == {"node1", "node3"}
        for _, lines in list(moved.values()) * 4:
            assert (await cluster.ask("GET", "/inbox", *lines)).status == 200


@BEHIND_A_CDN
@pytest.mark.parametrize("form", ["{}, {edge}", "{}:{port}"], ids=["shield", "with a port"])
async def test_a_session_outlives_what_a_cdn_adds_to_the_visitors_address(settings, form):
    async with chat_cluster(settings) as cluster:
        for address, (_, (_, cookie)) in (await cluster.log_in(ADDRESSES[:20])).items():
            for port, edge in enumerate(EDGES, 40000):
                forwarded = f"X-Forwarded-For: {form.format(address, edge=edge, port=port)}"
                assert (await cluster.ask("GET", "/inbox", forwarded, cookie)).status == 200


@BEHIND_A_CDN
async def test_the_proxy_adds_no_header_that_keeps_an_answer_out_of_a_cache(settings):
    async with chat_cluster(settings) as cluster:
        for path, sent in (("/news", CACHEABLE), ("/logo.png", {})):
            headers = (await cluster.ask("GET", path, f"X-Forwarded-For: {ADDRESSES[0]}")).headers
            assert {name: headers[name] for name in headers.keys() - FRAMING} == sent


@BEHIND_A_CDN
async def test_another_node_answers_the_pages_that_a_visitors_node_fails(settings):
    async with chat_cluster(settings) as cluster:
        sessions = await cluster.log_in(ADDRESSES)
        cluster.chats["node3"].is_broken = True
        for node, lines in sessions.values():
            assert (await cluster.ask("GET", "/news", *lines)).status == 200
            if node != "node3":
                assert (await cluster.ask("GET", "/inbox", *lines)).status == 200


@BEHIND_A_CDN
async def test_a_strangers_header_reaches_no_drained_node_and_gives_it_no_other_address(settings):
    stranger = f"{NETWORK}.99"
    async with chat_cluster(settings) as cluster:
        await cluster.give((100, 0, 100))
        claims = (*ADDRESSES, "127.0.0.1", "unknown", "", "id1", "9" * 5000)
        replies = [await cluster.ask("GET", "/", f"X-Forwarded-For: {claim}", source=stranger) for claim in claims]
        assert {reply.status for reply in replies} == {200}
        assert set().union(*(chat.clients for chat in cluster.chats.values())) == {stranger}
        nodes = {reply.node for reply in replies}
        assert "node2" not in nodes
        assert len(nodes) == (1 if settings else 2)
