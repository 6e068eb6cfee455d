# SPDX-License-Identifier: Apache-2.0
"""Tries each network that has a VIP. A switch port may lose its VLAN, or many packets, and keep its carrier."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice

from farmd.base.errors import FarmError
from farmd.config.farm.values import FarmConfig
from farmd.daemon.network.probe_peers import ProbePeer
from farmd.daemon.policy.link_record import LinkRecord
from farmd.daemon.runtime.controller import Controller, StepResult
from farmd.findings.catalogue.probes import NETWORK_ALWAYS_SPLIT, NETWORK_SPLIT, PACKETS_LOST, PACKETS_LOST_BETWEEN
from farmd.findings.finding import Finding
from farmd.host.frames.link_probe import LinkProbe
from farmd.host.net.networks import Networks, links_of, neighbours
from farmd.model.interfaces import InterfaceFacts
from farmd.model.nodes import NodeId
from farmd.model.rules import Address

_LINKS_A_STEP = 2
"""Links take turns: many VLANs may share one switch port, which limits ARP."""
_MOST_HOSTS = 8
_SHARED_HOSTS = 2


@dataclass(slots=True)
class TriedLink:
    """One interface, and who may answer there."""

    probe: LinkProbe
    record: LinkRecord = field(default_factory=LinkRecord)
    peers: dict[Address, NodeId] = field(default_factory=dict)
    """Beginning with the next node, so that each node is asked by one other."""
    hosts: list[Address] = field(default_factory=list)
    """Routers and clients."""
    macs: dict[Address, bytes] = field(default_factory=dict)
    """Theirs, from before a fault. In a wrong VLAN, a router may answer for these addresses with another MAC."""
    has_reached_peers: bool = False
    """Some switches isolate their ports from each other on purpose."""


class LinkProbes(Controller):
    """Runs beside `ServiceProbes`, whose steps may wait for seconds."""

    name = "link probes"
    every_s = 0.5
    tolerates = (FarmError, OSError)

    def __init__(self, config: FarmConfig, on_round: Callable[[Mapping[int, bool]], Awaitable[None]]) -> None:
        """`on_round` gets, for each group of which a round has news, whether somebody answers on all its networks."""
        super().__init__()
        self._links: dict[InterfaceFacts, TriedLink] = {}
        self._config = config
        self._on_round = on_round
        self._networks: Networks = {}
        self._of_group: dict[int, set[InterfaceFacts]] = {}
        self._vips = frozenset(config.vips)
        self._of_nodes: set[Address] = set()
        self._turn = 0
        self.were_cut_off: set[int] = set()
        """Groups, under the last farmd. This one knows no MAC from before the fault, so only a peer ends it."""

    @property
    def hosts(self) -> list[Address]:
        """Some hosts of each network, for peers: a standby may never have heard of any."""
        return [host for one in self._links.values() for host in one.hosts[:_SHARED_HOSTS]]

    @property
    def sources(self) -> list[Address]:
        """This node's address in each network."""
        return [one.probe.own.ip for one in self._links.values()]

    def names(self, group: int) -> list[str]:
        """Return the interfaces of a group on which a peer is missed; if there is none, all of them."""
        links = self._of_group.get(group, set())
        return sorted(link.name for link in [one for one in links if self._links[one].record.misses_peer] or links)

    def findings(self, peers: Mapping[NodeId, str]) -> Iterator[Finding]:
        """Yield what is wrong between this node and `peers`, which should all answer."""
        me = self._config.me.name
        for link, one in self._links.items():
            record = one.record
            if record.peer is None or (node := one.peers.get(record.peer)) is None or node not in peers:
                continue
            if record.misses_peer:
                kind = NETWORK_SPLIT if one.has_reached_peers else NETWORK_ALWAYS_SPLIT
                first, second = sorted([me, peers[node]])  # Both then say the same.
                yield kind(peer=first, other=second, interface=link.name)
            elif percent := round(100 * record.loss):
                kind = PACKETS_LOST if record.has_third else PACKETS_LOST_BETWEEN
                yield kind(server=me, other=peers[node], interface=link.name, percent=percent)

    def follow(self, networks: Networks, peers: Sequence[ProbePeer], routers: Iterable[Address]) -> None:
        """Take this node's present networks, and who else is in them. Raises KernelError and OSError."""
        if networks != self._networks:
            self._open(networks)
        in_turn = sorted(peers, key=lambda peer: (peer.node < self._config.me.id, peer.node))
        of_peers = {one: peer.node for peer in in_turn for one in (*peer.addresses, *peer.sources)}
        self._of_nodes = {*of_peers, *(one.ip for own in networks.values() for one in own)}
        macs = neighbours()
        known = [*routers, *macs, *(host for peer in peers for host in peer.hosts)]
        for one in self._links.values():
            one.peers = {}
            for address, node in of_peers.items():
                if address in one.probe.own.network and address not in self._vips and node not in one.peers.values():
                    one.peers[address] = node
            self._learn(one, known)
            believed = one.macs | macs if one.record.hears_peer else macs | one.macs
            one.macs = {host: believed[host] for host in one.hosts if host in believed}

    def after_run(self) -> None:
        """Close the sockets."""
        self._open({})

    async def step(self) -> StepResult:
        """Read the answers to the last questions, and ask again."""
        links = list(self._links)
        due = {links[(self._turn + place) % len(links)] for place in range(_LINKS_A_STEP) if links}
        self._turn += _LINKS_A_STEP
        doubted = {link for group in self.were_cut_off for link in self._of_group.get(group, ())}
        judged = {link for link in due if self._ask(self._links[link], is_doubted=link in doubted)}
        dead = {link for link, one in self._links.items() if one.record.is_dead}
        news = {group: not own & dead for group, own in self._of_group.items() if (own & dead or own) & judged}
        await self._on_round(news)
        # A whole pause also after a late step: the answers need their time.
        return StepResult(again_s=self.every_s)

    def _ask(self, link: TriedLink, *, is_doubted: bool) -> bool:
        """Take one round. Returns whether the last one has shown that the link works, or that it is dead."""
        macs, overheard = link.probe.read()
        answered = {host for host, mac in macs.items() if link.macs.get(host, mac) == mac}
        if not link.peers:
            link.record = LinkRecord()
            return False
        self._learn(link, overheard)
        link.has_reached_peers |= not answered.isdisjoint(link.peers)
        if is_doubted and not link.has_reached_peers:
            answered.clear()
        link.record.note(answered)
        peer, *others = link.peers
        hosts = link.record.to_ask(peer, [*others[:1], *link.hosts, *others[1:]])
        link.probe.ask(hosts, overhears=link.record.needs_third)
        return bool(answered) or link.record.is_dead

    def _learn(self, link: TriedLink, hosts: Iterable[Address]) -> None:
        near = (one for one in dict.fromkeys((*hosts, *link.hosts)) if one in link.probe.own.network)
        foreign = (one for one in near if one not in self._vips and one not in self._of_nodes)
        link.hosts = list(islice(foreign, _MOST_HOSTS))

    def _open(self, networks: Networks) -> None:
        self._networks = {}
        self._of_group = {}
        of_vip = {vip: [link for link in links_of(vip, networks) if networks[link]] for vip in self._vips}
        wanted = {
            link: min(networks[link], key=lambda own: (not any(vip in own.network for vip in of_vip), own.version))
            for link in set().union(*of_vip.values())
        }
        for link in [link for link, one in self._links.items() if one.probe.own != wanted.get(link)]:
            self._links.pop(link).probe.close()
        for link in wanted.keys() - self._links.keys():
            self._links[link] = TriedLink(LinkProbe(link, wanted[link]))
        for rule in self._config.rules:
            self._of_group.setdefault(rule.group, set()).update(of_vip[rule.vip])
        self._networks = networks
