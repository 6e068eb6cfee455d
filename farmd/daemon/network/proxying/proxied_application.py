# SPDX-License-Identifier: Apache-2.0
"""Follows one application behind one of this node's HAProxies: its weights, its counts, and its failing nodes."""

from __future__ import annotations

from collections.abc import Mapping, Set
from contextlib import suppress
from time import monotonic

from farmd.base.errors import FarmError
from farmd.config.farm.values import FarmConfig
from farmd.config.module.proxying import Upstream
from farmd.daemon.runtime.controller import EmitEvent
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.model.cluster.nodes import NodeId
from farmd.model.cluster.view import View
from farmd.model.measured.proxy import NO_REQUESTS, ProxiedNodeData, ProxiedState, ProxyData, RequestCounts
from farmd.modules.proxy import runtime
from farmd.modules.proxy.hangs import HangWatch
from farmd.modules.proxy.routing import RECENT_S, NodeOutliers, ProxyRouting, route
from farmd.modules.proxy.runtime import ProxyReading, ServerReading
from farmd.modules.proxy.template import ProxyBackends, ProxySite, keeps_addresses

_PEERS_S = 3.0
_LATELY_S = 45.0
_TOLD_AFTER_S = 10.0
"""By then the module's own checks have noticed what is wrong on the node itself."""


class ProxiedApplication:
    """One application behind one HAProxy. It shares no state with the other applications there."""

    def __init__(
        self, config: FarmConfig, site: ProxySite, upstream: Upstream, nodes: ClusterNodes, emit: EmitEvent
    ) -> None:
        self.site = site
        self.upstream = upstream
        self.backends = ProxyBackends.of(upstream)
        module = next(module for module in config.modules if module.name == upstream.module)
        self.group = next(group.index for group in config.groups if group.name == module.name)
        self.outliers = NodeOutliers()
        self.hangs = HangWatch(site, upstream, module, self._is_frozen)
        self.trial: Mapping[NodeId, RequestCounts] | None = None
        """The totals when a canary began."""
        self._me = config.me.name
        self._names = {node.id: node.name for node in config.nodes}
        self._nodes = nodes
        self._emit = emit
        others = [other for other in config.modules if other.application and other.application != module.application]
        self._strangers = {unit.partition("@")[0] for other in others for unit in other.services}
        """The templates of the other applications' units."""
        self._has_view = False
        self._weights = dict(config.weights[self.group])
        self._routing = route(self._weights, (), site.me, has_canary=False)
        self._servers: Mapping[NodeId, ServerReading] = {}
        self._static_servers: Mapping[NodeId, ServerReading] = {}
        self._down_since_s: dict[NodeId, float] = {}

    def follow(self, view: View, lost: Set[NodeId]) -> None:
        """Take the weights of the application's servers from `view`, and note the nodes that it has `lost`."""
        self._has_view = True
        self._weights = {node: view.weight(self.group, node) for node in self._names}
        for node, weight in self._weights.items():
            if not weight:
                self.outliers.forgive(node, monotonic())
        self.hangs.lost |= lost & self._names.keys()

    def record(self, before: ProxyReading, reading: ProxyReading) -> bool:
        """Record the application's counters in `reading`, for the detection of failing and hanging nodes.

        Returns whether any request is waiting, or has ended since the reading `before`.
        """
        now_s = monotonic()
        all_servers = reading.servers_of(self.backends)
        servers, _, static_servers = all_servers
        if servers and not self._servers and not self._has_view:
            # Any change of the settings restarts farmd. That must not bring back a node which is out.
            enabled = {node: server.weight or 1 for node, server in servers.items() if not server.is_disabled}
            self._weights = {node: enabled.get(node, 0) for node in self._names}
        self._servers, self._static_servers = servers, static_servers
        news = {}
        if before.pid != reading.pid:
            news = {node: reading.counts(self.backends, node) for node in servers}
        elif before.servers_of(self.backends) != all_servers:
            news = {node: reading.counts(self.backends, node) - before.counts(self.backends, node) for node in servers}
        waiting = {node: server.waiting for node, server in servers.items()}
        self.outliers.add(now_s, news, waiting)
        self.hangs.observe(now_s, servers, [node for node, weight in self._weights.items() if weight])
        down = [node for checked in (servers, static_servers) for node, server in checked.items() if server.is_down]
        self._down_since_s = {node: self._down_since_s.get(node, now_s) for node in down}
        return any(waiting.values()) or any(new.ended for new in news.values())

    def update_routing(self) -> ProxyRouting:
        """Return the routing by the view's weights without the ejected nodes, and log each new ejection."""
        before = self._routing
        ejected = dict.fromkeys([*self.hangs.since_s, *self.outliers.ejected(monotonic())])
        draws_canary = self.trial is not None and not keeps_addresses(self.upstream)  # The hash follows the weights.
        self._routing = route(self._weights, ejected, self.site.me, has_canary=draws_canary)
        for node in ejected.keys() & before.weights.keys() - self._routing.weights.keys():
            application = self.upstream.module
            why = "it answers nothing" if node in self.hangs.since_s else "it fails requests that other nodes answer"
            text = f"the proxy on {self._me} leaves out {application} on {self._names[node]}, because {why}"
            self._emit("proxy.ejected", text, {"group": application, "member": self._names[node]})
        return self._routing

    def data(self) -> ProxyData:
        """Return the application's state and request counts on each node, by HAProxy's last reading."""
        now_s = monotonic()
        from_s, recent = self.outliers.since(now_s - RECENT_S)
        lately = self.outliers.since(now_s - _LATELY_S)[1]
        has_lost = any(counts.lost for counts in lately.values())
        nodes = []
        for node, server in self._servers.items():
            if node not in self._names:
                continue
            static = self._static_servers.get(node)
            data = ProxiedNodeData(
                node=self._names[node],
                standing=self._state(node, now_s),
                gets_requests=not server.is_disabled or bool(static and not static.is_disabled),
                waiting=server.waiting + (static.waiting if static else 0),
                response_mean_seconds=server.response_mean_s,
                recent=recent.get(node, NO_REQUESTS).as_data(),
            )
            if has_lost:
                data["lately"] = lately.get(node, NO_REQUESTS).as_data()
            if self.trial is not None:
                total = self.outliers.totals.get(node, NO_REQUESTS)
                data["trial"] = (total - self.trial.get(node, NO_REQUESTS)).as_data()
            nodes.append(data)
        seconds = round(max(now_s - from_s, 1.0), 3)
        return ProxyData(module=self.site.module, application=self.upstream.module, seconds=seconds, nodes=nodes)

    async def data_with_answers(self) -> ProxyData:
        """Return `data`, and for each node that gets no new requests how many open ones it has begun to answer."""
        data = self.data()
        ids = {name: node for node, name in self._names.items()}
        for node_data in data["nodes"]:
            if node_data["waiting"] and not node_data["gets_requests"]:
                with suppress(OSError):  # Then all count as unanswered.
                    answering = await runtime.count_answering(self.site, self.backends.awaited, ids[node_data["node"]])
                    node_data["answering"] = min(answering, node_data["waiting"])
        return data

    @property
    def waiting(self) -> int:
        """The number of requests that HAProxy has passed on, and that have not ended, without streams."""
        return sum(server.waiting for server in self._servers.values())

    def routes_to(self) -> set[str]:
        """Return the nodes to which HAProxy would send a request; none while it has none for the static files."""
        nodes: set[str] = set()
        for servers in (self._servers, self._static_servers) if self.upstream.static else (self._servers,):
            usable = [node for node, server in servers.items() if not (server.is_disabled or server.is_down)]
            if not usable:
                return set()
            nodes.update(self._names[node] for node in usable if node in self._names)
        return nodes

    async def _is_frozen(self, node: NodeId) -> bool:
        """Return whether `node` says that a service which this application may need cannot run.

        Returns False if the node does not answer.
        """
        with suppress(FarmError):
            answer = await self._nodes.call(self._names[node], "GET", "/v1/proxies/stalls", within_s=_PEERS_S)
            return bool(self.own_stalls(answer.data["groups"]))
        return False

    def own_stalls(self, control_groups: list[str]) -> list[str]:
        """Return the stalled `control_groups`, without the units of other applications from a farm-app.toml."""
        return [group for group in control_groups if group.rpartition("/")[2].partition("@")[0] not in self._strangers]

    def _state(self, node: NodeId, now_s: float) -> ProxiedState:
        """Return how this proxy rates `node`: out of the view's shares, unreachable, hanging, failing, flaky or up."""
        if not self._weights[node]:
            return ProxiedState.OUT
        if now_s - self._down_since_s.get(node, now_s) > _TOLD_AFTER_S:
            return ProxiedState.UNREACHABLE
        if now_s - self.hangs.since_s.get(node, now_s) > _TOLD_AFTER_S / 5:
            return ProxiedState.HANGS
        if failures := self.outliers.recent_failures(node, now_s):
            return ProxiedState.FAILS if now_s < failures.ejected_until_s + RECENT_S else ProxiedState.FLAKY
        return ProxiedState.UP
