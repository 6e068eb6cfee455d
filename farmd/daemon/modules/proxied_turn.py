# SPDX-License-Identifier: Apache-2.0
"""Tells rolling operations and drains how an application fares that gets its requests from all nodes' proxies."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterator, Mapping
from math import inf
from time import monotonic

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.rolling import CANARY_UNMEASURED
from farmd.cluster.balancing.canary import judge_canary
from farmd.cluster.balancing.leaving import is_at_rest
from farmd.cluster.balancing.tallies import Symptom, Votes
from farmd.cluster.engine.report import EngineReport
from farmd.config.farm.values import FarmConfig
from farmd.config.module.proxying import upstreams
from farmd.daemon.network.proxying.proxies import NodeProxies
from farmd.daemon.policy.snapshot import Snapshot
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.host.net import sockets
from farmd.host.net.socket_activity import activities
from farmd.model.measured.proxy import NO_REQUESTS, ProxiedNodeData, ProxyList, RequestCounts
from farmd.model.measured.traffic import ClientWait
from farmd.model.rolling import CanaryData

_PEERS_S = 2.0

_GroupVotes = dict[str, list[Votes]]


class ProxiedTurn:
    """Counts and judges the requests that the proxies send to this node, for drains and rolling operations.

    Its methods accept any groups, and skip those without a proxy.
    """

    def __init__(self, config: FarmConfig, proxies: NodeProxies, nodes: ClusterNodes) -> None:
        self._config = config
        self._nodes = nodes
        self.measure = proxies.measure
        self._drain_ends_s = inf
        self._streams: set[bytes] = set()
        """The cookies of the application's sockets in which an answer has paused during this drain."""

    async def count_for_drain(self, report: EngineReport) -> int:
        """Return for how many requests of the proxies this node's drain has to wait. The filter sees none of them.

        0 if the engine's `report` does not show this node drained, and after the drain's deadline. Streams, whose
        answers have paused, do not count.
        """
        view, me = report.view, self._config.me.id
        if view is None or me not in view.drained:
            self._drain_ends_s = inf
            self._streams = set()
            return 0
        self._drain_ends_s = min(self._drain_ends_s, monotonic() + self._config.drain_deadline_s)
        groups = [group for group in self._config.proxied if not view.weight(group, me)]
        if not groups or monotonic() >= self._drain_ends_s:
            return 0
        count, answering = await self._count_requests(Snapshot(self._config, report), groups)
        if answering:  # As without a proxy, a drain waits for a download, but not for a stream, which may never end.
            count -= max(0, answering - await asyncio.to_thread(self._count_flowing, groups))
        if not count:  # No proxy sends more, so a peer whose farmd restarts later is no reason to wait again.
            self._drain_ends_s = -inf
        return count

    def _count_flowing(self, groups: Collection[int]) -> int:
        """Count the connections to the proxied ports of `groups` on this node in which data flow, and never paused.

        A connection whose answer has paused is remembered as a stream. Blocks.
        """
        ports = {port for group in groups for port in self._config.proxied[group]}
        count = 0
        for connection, activity in activities(self._config.me.addresses[:1]).items():
            if connection.vport not in ports or connection.cookie in self._streams:
                continue
            if not is_at_rest(activity, ClientWait.UNKNOWN):
                count += 1
            elif activity.sent_ms <= activity.received_ms:
                self._streams.add(connection.cookie)
        return count

    async def waiting(self, now: Snapshot, groups: Collection[int]) -> int:
        """Ask all nodes' proxies how many of their requests for `groups` are still under way at this node.

        `now` is the cluster's snapshot. A proxy that may send more, or does not answer, counts as one.
        """
        return (await self._count_requests(now, groups))[0]

    async def _count_requests(self, now: Snapshot, groups: Collection[int]) -> tuple[int, int]:
        """Return how many of the proxies' requests for `groups` this node still has, and how many it is answering.

        The nodes that are alive in the snapshot `now` are asked. A proxy that may send more counts as one request.
        """
        if not (names := self._proxied_names(groups)):
            return 0, 0
        config = self._config
        asked = {node.id: node.name for node in config.nodes if node.id in now.report.heard}
        answers = await self._nodes.call_all("GET", "/v1/proxies", within_s=_PEERS_S, only=asked)
        applications = [module for module in config.modules if module.name in names]
        fronts = {module.name for module in config.modules if upstreams(module, applications)}
        count = answering = 0
        for node, name in asked.items():
            answer = answers[name]
            if isinstance(answer, FarmError):
                count += any(now.serves(node, group.index) for group in config.groups if group.name in fronts)
                continue
            for _, data in _backend_nodes(answer.data, names):
                if data["node"] == config.me.name:
                    count += max(data["waiting"], data["gets_requests"])
                    answering += data.get("answering", 0)
        return count, answering

    def end_all(self, groups: Collection[int]) -> None:
        """Reset the proxies' connections to this node, so that streams go on at another one. Blocks."""
        for group in groups:
            for port in self._config.proxied.get(group, ()):
                connections = sockets.connections(self._config.me.addresses[:1], range(port, port + 1))
                sockets.end(connection for connection in connections if not connection.lingering)

    async def votes(self, groups: Collection[int]) -> tuple[_GroupVotes, _GroupVotes]:
        """Return the proxies' counts of failed and ended requests since `measure` was called, for a canary's verdict.

        The first dict is for this node and the second for the other nodes, each by group name. Both are empty if none
        of `groups` is behind a proxy. Raises Refused if no request of this node was measured.
        """
        if not (names := self._proxied_names(groups)):
            return {}, {}
        own: dict[str, RequestCounts] = {}
        others: dict[str, RequestCounts] = {}
        for answer in (await self._nodes.call_all("GET", "/v1/proxies", within_s=_PEERS_S)).values():
            for name, data in () if isinstance(answer, FarmError) else _backend_nodes(answer.data, names):
                side = own if data["node"] == self._config.me.name else others
                if "trial" in data:
                    side[name] = side.get(name, NO_REQUESTS) + RequestCounts(**data["trial"])
        if not own:
            raise CANARY_UNMEASURED.error(me=self._config.me.name)
        return _as_votes(own), _as_votes(others)

    async def judge(self, groups: Collection[int]) -> CanaryData:
        """Return the canary's verdict from comparing this node's requests in `groups` with the
        others'. Raises Refused.
        """
        own, others = await self.votes(groups)
        return judge_canary(own, [others], "request")

    def _proxied_names(self, groups: Collection[int]) -> set[str]:
        return {self._config.groups[group].name for group in groups if group in self._config.proxied}


def _backend_nodes(answer: ProxyList, applications: Collection[str]) -> Iterator[tuple[str, ProxiedNodeData]]:
    """Yield (application, node's data) for each node behind those proxies in `answer` that front `applications`."""
    for proxy in answer["proxies"]:
        if proxy["application"] in applications:
            yield from ((proxy["application"], data) for data in proxy["nodes"])


def _as_votes(by_group: Mapping[str, RequestCounts]) -> _GroupVotes:
    """Convert each group's request counts to the votes that `judge_canary` takes, with failures as errors."""
    votes_by_group = {}
    for name, counts in by_group.items():
        votes_by_group[name] = [Votes()] * len(Symptom)
        votes_by_group[name][Symptom.ERROR] = Votes(counts.failed, counts.ended)
    return votes_by_group
