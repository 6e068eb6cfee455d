# SPDX-License-Identifier: Apache-2.0
"""The installed HAProxy on loopback, under the shipped controller, before three applications that a test can break."""

import asyncio
import itertools
import os
import signal
import subprocess
import tempfile
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, closing, contextmanager, suppress
from dataclasses import dataclass, field, replace
from ipaddress import ip_address
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

from cryptography import x509

from farmd.base.net import tls
from farmd.config.module.proxy_keys import with_inherited_keys
from farmd.config.module.proxying import behind_proxies
from farmd.config.module.reader import parse_module
from farmd.daemon.network.proxying.proxies import NodeProxies
from farmd.lab.pool import read_head
from farmd.model.cluster.view import weights_table
from farmd.model.network.rules import Affinity, Group, Rule
from farmd.model.runtime.events import EventType
from farmd.modules.proxy import files
from tests.unit import farms
from tests.unit.fake_engine import FakeEngine
from tests.unit.waiting import in_background, until

NETWORK = f"127.{os.getpid() // 256 % 250 + 1}.{os.getpid() % 256}"
VIP = f"{NETWORK}.100"
PORT, TLS_PORT, APPLICATION_PORT = 18080, 8443, 18000
NODES = ("node1", "node2", "node3")


def proxy_config(
    folder, settings="", ports=(PORT,), nodes=NODES, affinity=Affinity.CLIENT_IP_PORT, sites=(), has_to=True, me=0
):
    """A cluster whose group 0 is that of the application `shop`. The groups of `sites`, texts by name, begin at 2.

    All have the `affinity`. With None, each has the one that a cluster gives it.
    """
    rules = "".join(f"[[rule]]\nport = {port}\n" for port in ports)
    to = f'to = "shop:{APPLICATION_PORT}"' if has_to else ""
    text = f'[proxy]\n{to}\n{settings}\n[[vip]]\naddress = "192.0.2.100"\n{rules}'
    proxy = parse_module(text, Path("/modules/proxy/module.toml"))
    proxy = replace(proxy, vips=(ip_address(VIP),), rules=tuple(replace(r, vip=ip_address(VIP)) for r in proxy.rules))
    shop = parse_module('services = ["shop"]', Path("/modules/shop/module.toml"))
    others = [parse_module(text, Path("/modules", name, "module.toml")) for name, text in dict(sites).items()]
    config = farms.config(folder)
    members = [replace(node, addresses=(ip_address(f"{NETWORK}.{node.id + 1}"),)) for node in config.members]
    names = ("shop", "proxy", *sites)
    stored = [proxy, shop, *others]
    modules = with_inherited_keys(stored, behind_proxies(stored), has_filter=True)
    return replace(
        config,
        me=members[me],
        members=tuple(member for member in members if member.name in nodes),
        modules=tuple(replace(module, request_affinity=affinity or module.request_affinity) for module in modules),
        vips=proxy.vips,
        groups=tuple(Group(index, name) for index, name in enumerate(names)),
        weights=config.weights[:1] * len(names),
        rules=tuple(Rule(1, "web", rule.vip, rule.protocol, rule.ports[0], rule.affinity, 1) for rule in proxy.rules),
    )


@contextmanager
def _aborted_if_cancelled(writer):
    """`close` waits until all is sent, and the test's event loop would end before."""
    try:
        yield
    except asyncio.CancelledError:
        writer.transport.abort()


@dataclass
class Application:
    """Its answers name their node. /broken fails everywhere, and /slow waits for `slow_may_end`."""

    name: str
    status: int = 200
    is_frozen: bool = False
    """What its node's kernel says while it does not run."""
    more_headers: str = ""
    ends_idle_connections: bool = False
    """It closes each connection just as the second request arrives."""
    seen: list = field(default_factory=list)
    runs: asyncio.Event = field(default_factory=asyncio.Event)
    slow_may_end: asyncio.Event = field(default_factory=asyncio.Event)

    async def serve(self, reader, writer):
        with closing(writer), suppress(OSError, EOFError), _aborted_if_cancelled(writer):
            for earlier_requests in itertools.count():
                line, headers = await read_head(reader)
                if earlier_requests and self.ends_idle_connections:
                    return
                method, path, _ = line.split()
                if headers.get("user-agent") != "farmd":
                    self.seen.append((method, path, headers))
                await self.runs.wait()
                if path.startswith("/slow"):
                    await self.slow_may_end.wait()
                if path.startswith("/endless"):
                    writer.write(b"HTTP/1.1 200 X\r\nContent-Length: 9999999999\r\n\r\n")
                    while path == "/endless-download" and not self.slow_may_end.is_set():
                        writer.write(bytes(1 << 16))
                        await writer.drain()
                    await self.slow_may_end.wait()
                    return
                status = 500 if path == "/broken" else self.status
                head = f"HTTP/1.1 {status} X\r\nNode: {self.name}\r\n{self.more_headers}Content-Length: 0\r\n\r\n"
                writer.write(head.encode())


@dataclass
class Reply:
    status: int
    headers: dict
    body: str

    @property
    def node(self):
        return self.headers.get("node")


async def served(name="example.com"):
    _, writer = await asyncio.open_connection(VIP, TLS_PORT, ssl=tls.unchecked(), server_hostname=name)
    with closing(writer):
        der = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
        return x509.load_der_x509_certificate(der).serial_number


async def wait_served(serial, name="example.com"):
    async with asyncio.timeout(60):
        while await served(name) != serial:  # noqa: ASYNC110
            await asyncio.sleep(0.1)


def _table(weights):
    return weights_table(dict(zip(farms.NODES, weights, strict=True)))


class ProxyRig:
    def __init__(self, folder):
        self.folder = folder
        self.applications = {name: Application(name) for name in NODES}
        self.listeners = {}
        self.engine = FakeEngine()
        self.events = []
        self.reloads = 0

    @asynccontextmanager
    async def farmd(self, *arguments, **more):
        """One life of the daemon. HAProxy outlives it."""
        self.config = config = proxy_config(self.folder, *arguments, **more)
        if view := self.engine.report.return_value.view:
            self._show_view(view, view.weights[0], {})
        self.proxies = NodeProxies(config, self.engine, self, lambda kind, *_: self.events.append(kind))
        if not hasattr(self, "haproxy"):
            await self.proxies.before_start("proxy")
            self.haproxy = subprocess.Popen(  # noqa: ASYNC220
                [files.HAPROXY, "-W", "-db", "-f", self.folder / "proxy/proxy/haproxy.cfg"], start_new_session=True
            )
        async with in_background(self.proxies.run()):
            await until(lambda: self.proxies._proxies["proxy"]._is_running or self.haproxy.poll() is not None)
            assert self.haproxy.poll() is None
            yield self

    async def call(self, node, method, path, **_):
        """Stand in for the farmd of a node that is asked whether it is frozen."""
        assert (method, path) == ("GET", "/v1/proxies/stalls")
        return SimpleNamespace(data={"groups": ["/system.slice/shop.service"] * self.applications[node].is_frozen})

    async def reload(self, *_):
        self.reloads += 1
        self.haproxy.send_signal(signal.SIGUSR2)
        return True

    async def give(self, weights, members=farms.NODES, **of_sites):
        """A new view, with these weights of `shop` and of other sites. Returns when the proxy has it."""
        self._show_view(farms.view(frozenset(members)), _table(weights), of_sites)
        self.proxies.on_event(EventType.VIEW_STARTED, {})
        await self.proxies._list()

    def _show_view(self, view, of_shop, of_sites):
        tables = [_table(of_sites.get(group.name, (100, 100, 100))) for group in self.config.groups[1:]]
        self.engine.report.return_value = replace(farms.report(view), view=replace(view, weights=(of_shop, *tables)))

    async def listen(self, site, port):
        """Start another application on each node, and return them by node. Their answers name `site` and the node."""
        applications = {name: Application(f"{site} {name}") for name in NODES}
        for number, (name, application) in enumerate(applications.items(), 1):
            application.runs.set()
            self.listeners[site, name] = await asyncio.start_server(application.serve, f"{NETWORK}.{number}", port)
        return applications

    async def of(self, node, application="shop"):
        """What the proxy says of a node now."""
        (proxy,) = (data for data in (await self.proxies._list())["proxies"] if data["application"] == application)
        return next(data for data in proxy["nodes"] if data["node"] == node)

    async def ask(self, method="GET", path="/page", *lines, source="127.0.0.1", port=PORT, host="shop"):
        context = tls.unchecked() if port == TLS_PORT else None
        reader, writer = await asyncio.open_connection(VIP, port, local_addr=(source, 0), ssl=context)
        with closing(writer):
            head = (f"{method} {path} HTTP/1.1", f"Host: {host}", "Connection: close", "Content-Length: 0", *lines)
            writer.write(("\r\n".join(head) + "\r\n\r\n").encode())
            first, headers = await read_head(reader)
            body = await reader.readexactly(int(headers.get("content-length", 0)))
            if context:
                headers["certificate"] = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
            return Reply(int(first.split()[1]), headers, body.decode())

    async def nodes_of(self, count, *request, **options):
        """Who answers so many requests, one after the other."""
        return Counter([(await self.ask(*request, **options)).node for _ in range(count)])

    async def aclose(self):
        if hasattr(self, "haproxy"):
            os.killpg(self.haproxy.pid, signal.SIGKILL)
            self.haproxy.wait()
        # asyncio leaks a connection if its server closes in the turn after the accept.
        for listener in self.listeners.values():
            for listening in listener.sockets:
                asyncio.get_running_loop().remove_reader(listening.fileno())
        await asyncio.sleep(0)
        for listener in self.listeners.values():
            listener.close()

    def seen(self, method, path):
        """How often each node's application has got this request."""
        each = self.applications.items()
        return Counter(name for name, application in each for seen in application.seen if seen[:2] == (method, path))


@asynccontextmanager
async def proxy_rig():
    with tempfile.TemporaryDirectory() as folder:  # The path of a socket must be short.
        rig = ProxyRig(Path(folder))
        loop, threads = asyncio.get_running_loop(), ThreadPoolExecutor()
        loop.set_default_executor(threads)
        for number, (name, application) in enumerate(rig.applications.items(), 1):
            application.runs.set()
            rig.listeners[name] = await asyncio.start_server(application.serve, f"{NETWORK}.{number}", APPLICATION_PORT)
        try:
            with patch("farmd.host.systemd.begin_reload", rig.reload):
                yield rig
        finally:
            await rig.aclose()
            # The thread of a cancelled step goes on, and may still write into the folder.
            loop.set_default_executor(ThreadPoolExecutor())
            await asyncio.to_thread(threads.shutdown)
