# SPDX-License-Identifier: Apache-2.0
"""Tries each network that has a VIP. A switch port may lose its VLAN, or many packets, and keep its carrier."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.probes import NETWORK_ALWAYS_SPLIT, NETWORK_SPLIT, PACKETS_LOST, PACKETS_LOST_BETWEEN
from farmd.base.findings.finding import Finding
from farmd.config.farm.values import FarmConfig
from farmd.daemon.network.probes.probe_peers import ProbePeer
from farmd.daemon.policy.link_record import LinkRecord
from farmd.daemon.runtime.controller import Controller, StepResult
from farmd.host.frames.link_probe import LinkProbe
from farmd.host.net.networks import Networks, links_of, neighbours
from farmd.model.cluster.nodes import NodeId
from farmd.model.network.interfaces import InterfaceFacts
from farmd.model.network.rules import Address

_LINKS_A_STEP = 2
"""Links take turns: many VLANs may share one switch port, which limits ARP."""
_MOST_HOSTS = 8
_SHARED_HOSTS = 2


@dataclass(slots=True)
class TriedLink:
    """One probed interface, with the hosts that may answer there and the results so far."""

    probe: LinkProbe
    record: LinkRecord = field(default_factory=LinkRecord)
    peers: dict[Address, NodeId] = field(default_factory=dict)
    """The other nodes by address, beginning with the next node, so that each node is asked by one other."""
    hosts: list[Address] = field(default_factory=list)
    """Routers and clients in this network."""
    macs: dict[Address, bytes] = field(default_factory=dict)
    """The MACs of `hosts` from before a fault. In a wrong VLAN, a router may answer for them with another MAC."""
    has_reached_peers: bool = False
    """Whether a peer has ever answered. Some switches isolate their ports from each other on purpose."""


class LinkProbes(Controller):
    """Probes each network that has a VIP. Runs beside `ServiceProbes`, whose steps may wait for seconds."""

    name = "link probes"
    every_s = 0.5
    tolerates = (FarmError, OSError)

    def __init__(self, config: FarmConfig, on_round: Callable[[Mapping[int, bool]], Awaitable[None]]) -> None:
        """Set up the probes. After each round `on_round` gets, by group, whether somebody answers on all its networks.

        Groups of which the round has no news are left out.
        """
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
        """The groups that were cut off under the previous farmd. No MAC from before is known, so
        only a peer ends that.
        """

    @property
    def hosts(self) -> list[Address]:
        """A few hosts of each network, to be named to the peers: a standby may never have heard of any."""
        return [host for tried in self._links.values() for host in tried.hosts[:_SHARED_HOSTS]]

    @property
    def sources(self) -> list[Address]:
        """This node's address in each network."""
        return [tried.probe.own.ip for tried in self._links.values()]

    def names(self, group: int) -> list[str]:
        """Return the sorted names of the interfaces of `group` on which a peer does not answer.

        If there is no such interface, returns the names of all interfaces of the group.
        """
        links = self._of_group.get(group, set())
        return sorted(
            link.name
            for link in [candidate for candidate in links if self._links[candidate].record.misses_peer] or links
        )

    def findings(self, peers: Mapping[NodeId, str]) -> Iterator[Finding]:
        """Yield a finding for each network that is split or loses packets between this node and one of `peers`."""
        me = self._config.me.name
        for link, tried in self._links.items():
            record = tried.record
            if record.peer is None or (node := tried.peers.get(record.peer)) is None or node not in peers:
                continue
            if record.misses_peer:
                kind = NETWORK_SPLIT if tried.has_reached_peers else NETWORK_ALWAYS_SPLIT
                first, second = sorted([me, peers[node]])  # Both then say the same.
                yield kind(peer=first, other=second, interface=link.name)
            elif percent := round(100 * record.loss):
                kind = PACKETS_LOST if record.has_third else PACKETS_LOST_BETWEEN
                yield kind(server=me, other=peers[node], interface=link.name, percent=percent)

    def follow(self, networks: Networks, peers: Sequence[ProbePeer], routers: Iterable[Address]) -> None:
        """Probe the interfaces of `networks` from now on, and update the addresses that are asked on each.

        Those addresses come from `peers`, `routers` and the kernel's neighbour table.

        Raises KernelError and OSError.
        """
        if networks != self._networks:
            self._open(networks)
        in_turn = sorted(peers, key=lambda peer: (peer.node < self._config.me.id, peer.node))
        of_peers = {peer_address: peer.node for peer in in_turn for peer_address in (*peer.addresses, *peer.sources)}
        self._of_nodes = {*of_peers, *(interface.ip for own in networks.values() for interface in own)}
        macs = neighbours()
        known = [*routers, *macs, *(host for peer in peers for host in peer.hosts)]
        for tried in self._links.values():
            tried.peers = {}
            for address, node in of_peers.items():
                if (
                    address in tried.probe.own.network
                    and address not in self._vips
                    and node not in tried.peers.values()
                ):
                    tried.peers[address] = node
            self._add_hosts(tried, known)
            believed = tried.macs | macs if tried.record.hears_peer else macs | tried.macs
            tried.macs = {host: believed[host] for host in tried.hosts if host in believed}

    def after_run(self) -> None:
        """Close the probe sockets on all interfaces."""
        self._open({})

    async def step(self) -> StepResult:
        """Read the answers to the last probes on the next few interfaces, probe again, and report to `on_round`."""
        links = list(self._links)
        due = {links[(self._turn + place) % len(links)] for place in range(_LINKS_A_STEP) if links}
        self._turn += _LINKS_A_STEP
        doubted = {link for group in self.were_cut_off for link in self._of_group.get(group, ())}
        judged = {link for link in due if self._probe_round(self._links[link], is_doubted=link in doubted)}
        dead = {link for link, tried in self._links.items() if tried.record.is_dead}
        news = {group: not own & dead for group, own in self._of_group.items() if (own & dead or own) & judged}
        await self._on_round(news)
        # A whole pause also after a late step: the answers need their time.
        return StepResult(again_s=self.every_s)

    def _probe_round(self, link: TriedLink, *, is_doubted: bool) -> bool:
        """Read the answers on `link` and send its next probes. Return whether it has proved to work, or to be dead.

        While the link `is_doubted`, only a peer's answer shows that it works.
        """
        macs, overheard = link.probe.read()
        answered = {host for host, mac in macs.items() if link.macs.get(host, mac) == mac}
        if not link.peers:
            link.record = LinkRecord()
            return False
        self._add_hosts(link, overheard)
        link.has_reached_peers |= not answered.isdisjoint(link.peers)
        if is_doubted and not link.has_reached_peers:
            answered.clear()
        link.record.record_answers(answered)
        peer, *others = link.peers
        hosts = link.record.to_ask(peer, [*others[:1], *link.hosts, *others[1:]])
        link.probe.ask(hosts, overhears=link.record.needs_third)
        return bool(answered) or link.record.is_dead

    def _add_hosts(self, link: TriedLink, hosts: Iterable[Address]) -> None:
        """Add those of `hosts` that are in the network of `link`, and are no nodes or VIPs, to the hosts it may ask."""
        near = (host for host in dict.fromkeys((*hosts, *link.hosts)) if host in link.probe.own.network)
        foreign = (host for host in near if host not in self._vips and host not in self._of_nodes)
        link.hosts = list(islice(foreign, _MOST_HOSTS))

    def _open(self, networks: Networks) -> None:
        """Open a probe on each interface of `networks` that is in a VIP's network, and close all other probes."""
        self._networks = {}
        self._of_group = {}
        of_vip = {vip: [link for link in links_of(vip, networks) if networks[link]] for vip in self._vips}
        wanted = {
            link: min(networks[link], key=lambda own: (not any(vip in own.network for vip in of_vip), own.version))
            for link in set().union(*of_vip.values())
        }
        for link in [link for link, tried in self._links.items() if tried.probe.own != wanted.get(link)]:
            self._links.pop(link).probe.close()
        for link in wanted.keys() - self._links.keys():
            self._links[link] = TriedLink(LinkProbe(link, wanted[link]))
        for rule in self._config.rules:
            self._of_group.setdefault(rule.group, set()).update(of_vip[rule.vip])
        self._networks = networks
