# SPDX-License-Identifier: Apache-2.0
"""Tries frames of full size between the nodes, and gives this node's clients away if it alone loses them.

Heartbeats and all other probes are small. They pass a switch port or tunnel with too small an MTU; uploads do not.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping

from farmd.base.errors import FarmError
from farmd.base.files.state_file import StateFile
from farmd.base.findings.catalogue.probes import LARGE_FRAMES_LOST, LARGE_FRAMES_LOST_BETWEEN
from farmd.base.findings.finding import Finding
from farmd.cluster.engine.report import EngineReport
from farmd.config.farm.values import FarmConfig
from farmd.daemon.network.probes.probe_peers import ProbePeer, ProbePeers
from farmd.daemon.policy.eligibility import MET, unknown, unmet
from farmd.daemon.policy.probe_sizes import LargeFrames, SizedPeer, SizeRecord, peers_to_echo
from farmd.daemon.policy.snapshot import Snapshot
from farmd.daemon.runtime.controller import Controller, StepResult
from farmd.daemon.runtime.eligibility import Eligibility
from farmd.host.net.networks import Networks, links_of, path_mtu
from farmd.model.cluster.nodes import NodeId

_CONDITION = "large frames"
_TRIES = 4
"""A size is lost only if so many echoes in a row are, each beside a small one that came back. Chance does not do it."""


class SizeProbes(Controller):
    """Probes each interface with a VIP or a member's address. Runs beside `ServiceProbes`, whose steps may wait."""

    name = "size probes"
    every_s = 2.0
    tolerates = (FarmError, OSError)

    def __init__(
        self,
        config: FarmConfig,
        peers: ProbePeers,
        eligibility: Eligibility,
        is_link_full: Callable[[], bool],
        on_news: Callable[[], Awaitable[None]],
    ) -> None:
        """`on_news` is called when the state of an interface has changed. A full link proves nothing."""
        super().__init__()
        self._config = config
        self._peers = peers
        self._eligibility = eligibility
        self._is_link_full = is_link_full
        self._on_news = on_news
        self._names = {node.id: node.name for node in config.members}
        self._file = StateFile[list[str]](config.run_dir / "large-frames.json", [])
        self._at_fault = self._file.read()
        self._records = {name: SizeRecord(time.monotonic(), was_alone=True) for name in self._at_fault}
        self._clients_networks: Networks = {}
        self._own_networks: Networks = {}
        self._shared = [group.index for group in config.groups if group.name not in config.single]
        self._held = set(self._shared if self._at_fault else ())
        """The groups whose condition is not met."""
        for group in self._held:
            eligibility.report(group, _CONDITION, unknown("large frames have not been tried yet"))

    def follow(self, clients_networks: Networks, other_networks: Networks) -> None:
        """Probe the interfaces for clients from now on, and the others on which this node has an address."""
        self._clients_networks = clients_networks
        self._own_networks = {**other_networks, **clients_networks}

    @property
    def states(self) -> dict[str, LargeFrames]:
        """What this node tells its peers, by interface."""
        return {name: record.state(time.monotonic()) for name, record in self._records.items()}

    def lossy_nodes(self) -> frozenset[NodeId]:
        """Return the nodes that alone lose large frames on an interface for clients. This node may be one."""
        names = [link.name for link in self._clients_networks]
        peers = (peer for name in names for peer in self._peers_on(name))
        nodes = {peer.node for peer in peers if peer.large_frames is LargeFrames.LOST_ALONE}
        if set(names).intersection(self._at_fault):
            nodes.add(self._config.me.id)
        return frozenset(nodes)

    async def step(self) -> StepResult:
        """Send a round of echoes on each interface."""
        if not self._own_networks:
            return StepResult()
        before, now_s = self.states, time.monotonic()
        names = [link.name for link in self._own_networks]
        self._records = {name: self._records.get(name) or SizeRecord(now_s) for name in names}
        await asyncio.gather(*map(self._probe_link, names))
        states = self.states
        at_fault = sorted(name for name, state in states.items() if state is LargeFrames.LOST_ALONE)
        if at_fault != self._at_fault:
            self._at_fault = at_fault
            self._file.try_write(at_fault)
        if states != before:
            await self._on_news()
        return StepResult()

    def cut_off(self) -> dict[int, Finding]:
        """Return the groups that need an interface on which this node alone loses large frames, with the finding.

        A group needs the networks of its VIPs. Proxies, what is behind them, and modules without a VIP need the
        network between the nodes.
        """
        findings = {name: self._lost_alone(self._config.me.name, name) for name in self._at_fault}
        if not findings:
            return {}
        needed: dict[int, list[str]] = {group.index: [] for group in self._config.groups}
        for rule in self._config.rules:
            needed[rule.group] += (link.name for link in links_of(rule.vip, self._clients_networks))
        between_nodes = [link.name for link in links_of(self._config.me.addresses[0], self._own_networks)]
        proxies = {module.name for module in self._config.modules if module.proxy}
        by_group = {}
        for group, names in needed.items():
            if not names or group in self._config.proxied or self._config.groups[group].name in proxies:
                names += between_nodes
            if lossy := findings.keys() & names:
                by_group[group] = findings[min(lossy)]
        return by_group

    def give_up_shared(self, report: EngineReport, cut_off: Mapping[int, Finding]) -> None:
        """Report the condition of each group that nodes share, for the groups that are `cut_off`."""
        for group in self._shared:
            if group in cut_off:
                self._held.add(group)
                self._eligibility.report(group, _CONDITION, unmet(cut_off[group]))
                # A last resort only while it is needed: other last resorts, which merely lack an upload, serve better.
                is_needed = Snapshot(self._config, report).serves(self._config.me.id, group)
                self._eligibility.tolerate(group, _CONDITION, is_needed)
            elif group in self._held:
                self._held.remove(group)
                self._eligibility.report(group, _CONDITION, MET)

    def findings(self) -> Iterator[Finding]:
        """Yield a finding for each node that alone loses large frames, and for each other loss that this node sees."""
        me = self._config.me.name
        for name, record in self._records.items():
            if name in self._at_fault:
                yield self._lost_alone(me, name)
                continue
            at_fault = {peer.node for peer in self._peers_on(name) if peer.large_frames is LargeFrames.LOST_ALONE}
            for node in sorted(at_fault):
                yield self._lost_alone(self._names[node], name)
            for node, size in record.lost_with.items():
                if node not in at_fault:
                    yield LARGE_FRAMES_LOST_BETWEEN(peer=sorted([me, self._names[node]]), interface=name, size=size)

    def _lost_alone(self, node: str, interface: str) -> Finding:
        return LARGE_FRAMES_LOST(peer=node, interface=interface, size=self._common_bytes(interface))

    def _peers_on(self, interface: str) -> list[ProbePeer]:
        """Return the members that answer echoes on `interface`. Those of release 7227c079 name no MTU, and do not."""
        heard = (peer for peer in self._peers.heard if peer.node in self._names)
        return [peer for peer in heard if peer.interface == interface and peer.mtu]

    def _common_bytes(self, interface: str) -> int:
        return min([self._peers.mtu(interface), *(peer.mtu for peer in self._peers_on(interface))])

    async def _probe_link(self, interface: str) -> None:
        heard = {SizedPeer(peer.node, peer.mtu, peer.large_frames): peer for peer in self._peers_on(interface)}
        asked = peers_to_echo(self._config.me.id, list(heard))
        common_bytes = self._common_bytes(interface)
        sizes = await asyncio.gather(*(self._least_lost(heard[peer], common_bytes) for peer in asked))
        if not (any(sizes) and self._is_link_full()):  # A full queue drops large frames first.
            lost_bytes = {peer: size for peer, size in zip(asked, sizes, strict=True) if size is not None}
            self._records[interface].record(time.monotonic(), common_bytes, lost_bytes)

    async def _least_lost(self, peer: ProbePeer, common_bytes: int) -> int | None:
        """Return the least size that does not come back from `peer`; 0 if all do, and None if that is unknown.

        The largest size is the one that TCP would use: neither end's MTU, nor that of the route, is exceeded.
        """
        most_bytes = min([self._peers.mtu(peer.interface), peer.mtu, *filter(None, map(path_mtu, peer.addresses[:1]))])
        for size in sorted({min(common_bytes, most_bytes), most_bytes}):
            for _ in range(_TRIES):
                has_passed = await self._peers.echo(peer, size)
                if has_passed is None:
                    return None
                if has_passed:
                    break
            else:
                return size
        return 0
