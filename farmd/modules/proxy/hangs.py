# SPDX-License-Identifier: Apache-2.0
"""Finds the nodes that answer nothing, and has HAProxy retry the GETs that wait on a frozen one.

A timeout could do that only by failing every slow page, too. So a silent node is asked for a page. If that hangs while
another node answers, the node gets no new requests. Its workers may just be busy with slow pages, and only its own
kernel can tell. If that says that a service cannot run, farmd resets HAProxy's connections for the waiting GETs, and
HAProxy takes that for a failure.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from time import monotonic

from farmd.base.errors import FarmError
from farmd.base.tasks import Tasks
from farmd.config.module.proxying import Upstream
from farmd.config.module.values import CheckKind, ModuleCheck, ModuleConfig
from farmd.host.net import sockets
from farmd.model.cluster.nodes import NodeId
from farmd.model.network.rules import at_port
from farmd.modules.checks.http import HttpCheck
from farmd.modules.checks.probe import CheckFailed
from farmd.modules.proxy import runtime
from farmd.modules.proxy.runtime import ServerReading
from farmd.modules.proxy.template import ProxyBackends, ProxySite

_SILENCE_S = 0.45
_HANGS_S = 1.0
_PEER_S = 0.5
"""Clearly less, so that a page which is slow everywhere proves nothing."""


@dataclass(slots=True)
class _Silence:
    """A node has requests, and none of them has ended."""

    since_s: float
    ended: int
    probed_at_begun: int = -1
    """Only a new request is a reason for another probe. A download may take hours."""


class HangWatch:
    """Watches the nodes of one application behind one proxy."""

    def __init__(
        self,
        site: ProxySite,
        upstream: Upstream,
        application: ModuleConfig,
        is_frozen: Callable[[NodeId], Awaitable[bool]],
    ) -> None:
        """Prepare to watch `upstream` behind the proxy `site`, by an HTTP check's page of its module `application`.

        `is_frozen` asks a node whether its kernel says that the application cannot run.
        """
        self.since_s: dict[NodeId, float] = {}
        """The nodes that hang."""
        self.lost: set[NodeId] = set()
        """The nodes that have left the view, and to which HAProxy may still have connections."""
        self.on_change: Callable[[], None] = lambda: None
        self._site = site
        self._upstream = upstream
        self._is_frozen = is_frozen
        pages = [check for check in application.checks if check.kind is CheckKind.HTTP]
        pages = [check for check in pages if check.endpoint()[1] == upstream.port]
        # A check with a site's name is likelier to reach the application behind a web server.
        self._page = max(pages, key=lambda check: bool(check.host), default=None)
        self._serving: Sequence[NodeId] = ()
        self._silences: dict[NodeId, _Silence] = {}
        self._probed: set[NodeId] = set()
        self._stuck: set[NodeId] = set()
        self._tasks = Tasks()

    def observe(self, now_s: float, servers: Mapping[NodeId, ServerReading], serving: Sequence[NodeId]) -> None:
        """Start a background probe of each node that has waiting requests, and has ended none for `_SILENCE_S`.

        `servers` are HAProxy's counters at `now_s`. `serving` are the nodes that the view gives clients.
        """
        self._serving = serving
        for node in servers.keys() & self._site.addresses.keys():
            server = servers[node]
            silence = self._silences.get(node)
            if not server.waiting:
                self._silences.pop(node, None)
            elif silence is None or silence.ended != server.counts.ended:
                self._silences[node] = _Silence(now_s, server.counts.ended)
            elif node in self._probed or silence.probed_at_begun == server.begun:
                continue
            elif now_s - silence.since_s >= _SILENCE_S:
                silence.probed_at_begun = server.begun
                self._probed.add(node)
                self._tasks.start(self._probe(node))

    async def retry_waiting_requests(self) -> None:
        """Reset HAProxy's connections to lost and frozen nodes, so that it retries their requests elsewhere.

        Call this once HAProxy has been told to leave those nodes out. Raises OSError.
        """
        while self.lost:  # Nothing will come from there, so streams and POSTs end, too.
            await asyncio.to_thread(self._reset, self.lost.pop(), self._upstream.ports, None)
        while self._stuck:
            node = self._stuck.pop()
            local_ports = await runtime.repeatable_ports(self._site, ProxyBackends.of(self._upstream).requests, node)
            await asyncio.to_thread(self._reset, node, [self._upstream.port], local_ports)

    def close(self) -> None:
        """Cancel all running probes of silent nodes."""
        self._tasks.cancel()

    async def _probe(self, node: NodeId) -> None:
        """Request a page from a silent `node`; if only that node gives no answer, mark it as hanging in `since_s`.

        The mark stays until the node answers or no longer serves. A node that is also frozen is queued for
        `retry_waiting_requests`. `on_change` is called at each change.
        """
        try:
            if await self._answers(node, _HANGS_S) or not await self._another_answers(node):
                return
            self.since_s[node] = monotonic()
            self.on_change()
            while True:
                if await self._is_frozen(node):
                    self._stuck.add(node)
                    self.on_change()
                if node not in self._serving:
                    break
                await asyncio.sleep(_HANGS_S)
                if await self._answers(node, 2 * _HANGS_S):
                    break
        finally:
            self._probed.discard(node)
            if self.since_s.pop(node, None) is not None:
                self.on_change()

    async def _another_answers(self, silent: NodeId) -> bool:
        """Return whether a serving node other than `silent` answers the page promptly."""
        others = [node for node in self._serving if node != silent and node not in self._probed]
        return bool(others) and await self._answers(others[0], _PEER_S)

    async def _answers(self, node: NodeId, within_s: float) -> bool:
        """Request the probe page from `node`, and return False only if that takes longer than `within_s`.

        An error counts as an answer: HAProxy notices errors by itself.
        """
        address = self._site.addresses[node]
        url = f"http://{at_port(address, self._upstream.port)}/"
        page = self._page or ModuleCheck(CheckKind.HTTP, "", url)
        host = page.host or next(iter(self._upstream.hosts), "")
        try:
            async with asyncio.timeout(within_s):
                with suppress(CheckFailed):
                    await HttpCheck(page.target, reached=lambda _: str(address), host=host, entry=page.entry).poll()
        except TimeoutError:
            return False
        return True

    def _reset(self, node: NodeId, ports: Sequence[int], local_ports: set[int] | None) -> None:
        """Reset the connections from `local_ports` to `ports` of `node`; all connections if that is None."""
        remotes = {(self._site.addresses[node], port) for port in ports}
        with suppress(FarmError):  # Then they wait for HAProxy's timeout.
            connections = sockets.connections([self._site.addresses[self._site.me]])
            to_node = [
                connection
                for connection in connections
                if (connection.client, connection.cport) in remotes and not connection.lingering
            ]
            sockets.end(connection for connection in to_node if local_ports is None or connection.vport in local_ports)
