# SPDX-License-Identifier: Apache-2.0
"""Finds out whether clients are served on this node, and gives them away if another node does better.

A node's own checks go over loopback, which passes every firewall. So it has another node ask each of its services
through the VIP, the filter, the firewall and NAT. Clients behind a router also need that router, so it asks the router.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from ipaddress import IPv4Interface, IPv6Interface

from farmd.base.clock import boot_ns
from farmd.base.errors import FarmError, KernelError
from farmd.cluster.engine.calls import SetUnanswered
from farmd.cluster.engine.report import EngineReport
from farmd.config.farm.values import FarmConfig
from farmd.daemon.network.probe_peers import MOST_PROBES, ProbePeer, ProbePeers, probe_of
from farmd.daemon.policy.health import shared_groups, unserved
from farmd.daemon.policy.probe_verdict import ROUTERS, ProbeVerdicts
from farmd.daemon.runtime.controller import Controller, EmitEvent, StepResult
from farmd.daemon.runtime.engine import EngineSupervisor
from farmd.filter.sessions import PROBE_PORTS, admitting
from farmd.findings.catalogue.probes import (
    PROBE_REFUSED,
    PROBE_UNANSWERED,
    ROUTER_UNREACHABLE,
    UDP_UNPROBED,
    WRONG_SOURCE,
)
from farmd.findings.finding import Finding
from farmd.host.frames.client_probe import Outcome
from farmd.host.frames.gateway import reachable
from farmd.host.net.addresses import with_networks
from farmd.host.net.listeners import Listener
from farmd.host.net.routes import FAR, next_hops
from farmd.host.vips.probe_rules import ProbeRules
from farmd.model.answers import ProbeData
from farmd.model.interfaces import InterfaceFacts
from farmd.model.nodes import NodeId
from farmd.model.rules import Address, Rule, with_listeners

_ROUND_S = 6.0
"""Rarely enough for `ufw limit`, which bans an address at six connections in 30 s."""
_ROUTER_S = 1.0
_STALE_S = 30.0
"""Results count for this long while no other node probes."""
_INHERITED_S = 20.0
"""What the last farmd gave away stays so for this long: then this one has its own results, and its peers'."""
_KINDS = {Outcome.SILENT: PROBE_UNANSWERED, Outcome.REFUSED: PROBE_REFUSED, Outcome.WRONG_SOURCE: WRONG_SOURCE}

_Networks = Mapping[str, Sequence[IPv4Interface | IPv6Interface]]
"""This node's own addresses, by interface."""


class ServiceProbes(Controller):
    """Runs on every node that has a filter."""

    name = "probes"
    every_s = 2.0
    tolerates = (FarmError, OSError)

    def __init__(
        self,
        config: FarmConfig,
        key: bytes,
        engine: EngineSupervisor,
        links: Callable[[], Sequence[InterfaceFacts]],
        served: Callable[[], Collection[Listener]],
        emit: EmitEvent,
    ) -> None:
        """`links` returns the service interfaces; `served` the ports that a socket or NAT serves here."""
        super().__init__(emit)
        self._config, self._engine, self._links, self._served = config, engine, links, served
        self._rules = {rule.index: rule for rule in config.rules if len(rule.ports) == 1}
        self._peers = ProbePeers(config, key, self._on_news)
        self._verdicts = ProbeVerdicts()
        has_udp = not all(probe_of(rule, rule.vip, 0).is_answerable for rule in self._rules.values())
        self._nftables = ProbeRules(PROBE_PORTS, config.interfaces, has_udp=has_udp)
        self._nftables_findings: list[Finding] = []
        self._began_s = self._answered_s = self._due_s = time.monotonic()
        self._probed_s: dict[int, float] = {}
        self._inherited: frozenset[int] | None = None
        self._rounds = 0

    def is_probed(self, node: NodeId) -> bool:
        """Whether other nodes probe the rules of `node`, which may be this one."""
        if node == self._config.me.id:
            return not self._rules.keys().isdisjoint(self._verdicts.outcomes)
        return any(self._rules.keys() & (one.passed | one.suspect) for one in self._peers.heard if one.node == node)

    async def run(self) -> None:
        """Probe until cancelled."""
        try:
            await super().run()
        finally:
            self._peers.close()

    async def step(self) -> StepResult:
        """Probe if that is due, tell the others, and tell the engine."""
        links, verdicts = self._links(), self._verdicts
        self._peers.listen(links)
        networks = self._networks(links)
        self._announce(networks)
        report = await self._engine.report()
        if time.monotonic() >= self._due_s or verdicts.suspect - verdicts.failed.keys():
            self._due_s = time.monotonic() + _ROUND_S
            await asyncio.gather(self._probe_rules(report, networks), self._probe_routers(links, networks))
            self._announce(networks)
            report = await self._engine.report()
        others = [peer for peer in self._peers.heard if report.view is not None and peer.node in report.view.members]
        away = verdicts.given_away(time.monotonic(), {subject for peer in others for subject in peer.passed})
        await self._give_away(report, away)
        data = [
            ProbeData(rule=rule.name, outcome=verdicts.outcomes[index])
            for index, rule in self._rules.items()
            if index in verdicts.outcomes
        ]
        return StepResult([*self._findings(away, others), *self._nftables_findings], data)

    def _on_news(self, suspect: frozenset[int]) -> None:
        self._verdicts.forget(suspect & self._verdicts.passed)
        self._due_s = 0.0
        self.wake()

    def _announce(self, networks: _Networks) -> None:
        addresses = {name: [one.ip for one in own] for name, own in networks.items()}
        self._peers.announce(addresses, self._verdicts.passed, self._verdicts.suspect, self._verdicts.failed)

    def _networks(self, links: Sequence[InterfaceFacts]) -> _Networks:
        """Without link-local addresses, which NAT and many services treat unlike a client's."""
        own = [(one, ifindex) for one, ifindex in with_networks() if not one.is_link_local]
        return {link.name: [one for one, ifindex in own if ifindex == link.ifindex] for link in links}

    async def _probe_rules(self, report: EngineReport, networks: _Networks) -> None:
        rules, now_s = await self._wanted(report), time.monotonic()
        is_stale = now_s - self._answered_s > _STALE_S
        self._verdicts.forget(self._rules.keys() - {rule.index for rule in rules if not is_stale})
        known = self._verdicts.passed
        rules.sort(key=lambda rule: (rule.index in known, self._probed_s.get(rule.index, 0.0)))
        self._rounds += 1
        asked: dict[tuple[NodeId, Address], tuple[ProbePeer, dict[Rule, int]]] = {}
        for rule, port in zip(rules[:MOST_PROBES], random.sample(PROBE_PORTS, MOST_PROBES), strict=False):
            self._probed_s[rule.index] = now_s
            if client := self._client_of(rule.vip, networks):
                asked.setdefault((client[0].node, client[1]), (client[0], {}))[1][rule] = port
        if not asked or not report.has_lease:
            return
        await self._prepare_nftables()
        found = await asyncio.gather(*(self._ask(peer, source, ports) for (_, source), (peer, ports) in asked.items()))
        after = await self._engine.report()
        if after.has_lease and after.boot == report.boot:
            for index, outcome in (pair for outcomes in found for pair in outcomes.items()):
                self._verdicts.note(index, outcome)
                self._answered_s = now_s

    async def _wanted(self, report: EngineReport) -> list[Rule]:
        """The rules that should get clients here, and look served from inside. Others report a missing listener."""
        view = report.view
        if view is None or not self._engine.goes_by_our_config(report):
            return []
        rules = [rule for rule in self._rules.values() if view.weights[rule.group][self._config.me.id]]
        silent = unserved(self._config, rules, await asyncio.to_thread(self._served)) if rules else ()
        return [rule for rule in rules if rule not in silent and rule.index not in report.missing]

    def _client_of(self, vip: Address, networks: _Networks) -> tuple[ProbePeer, Address] | None:
        """A peer and its address, in the VIP's own network if possible. Peers take turns: one of them may be banned."""
        found = [
            (vip in own.network, peer, address)
            for peer in self._peers.heard
            for own in networks.get(peer.interface, ())
            for address in peer.addresses
            if address.version == vip.version and address in own.network
        ]
        best = [one for one in found if one[0]] or found
        return best[self._rounds % len(best)][1:] if best else None

    async def _prepare_nftables(self) -> None:
        try:
            await self._nftables.prepare()
            self._nftables_findings = []
        except KernelError as error:
            self._nftables_findings = [UDP_UNPROBED(me=self._config.me.name, cause=error.cause)]

    async def _ask(self, peer: ProbePeer, source: Address, ports: Mapping[Rule, int]) -> dict[int, Outcome]:
        """The outcomes by rule, as far as they are known."""
        probes = {rule: probe_of(rule, source, port) for rule, port in ports.items()}
        probes = {rule: probe for rule, probe in probes.items() if probe.is_answerable or not self._nftables_findings}
        with admitting(self._config.pin_dir, [(one.protocol, one.ends) for one in probes.values()], boot_ns()):
            said = await self._peers.ask(peer, source, {rule: ports[rule] for rule in probes}) if probes else None
        if said is None:
            return {}
        outcomes = dict(zip(probes, said, strict=True))
        if mute := {rule: outcomes.pop(rule) for rule, probe in probes.items() if not probe.is_answerable}:
            with suppress(KernelError):  # A firewall's reload has just removed the table.
                arrived = await self._nftables.arrived()
                outcomes |= {rule: Outcome.ANSWERED if ports[rule] in arrived else was for rule, was in mute.items()}
        return {rule.index: outcome for rule, outcome in outcomes.items()}

    async def _probe_routers(self, links: Sequence[InterfaceFacts], networks: _Networks) -> None:
        """Ask the routers by ARP or Neighbour Discovery. The kernel notices only after half a minute of traffic."""
        by_index = {link.ifindex: link for link in links}

        async def answers(router: Address, link: InterfaceFacts) -> bool:
            own = next((one.ip for one in networks[link.name] if router in one.network), None)
            return await reachable(router, link, _ROUTER_S * self._config.timing.slack, own)

        for version, subject in ROUTERS.items():
            ends = [(FAR[version], vip) for vip in self._config.vips if vip.version == version and self._peers.heard]
            hops = [(router, by_index[index]) for router, index in next_hops(ends) if index in by_index]
            if said := await asyncio.gather(*(answers(*hop) for hop in hops)):
                self._verdicts.note(subject, Outcome.ANSWERED if all(said) else Outcome.SILENT)
            else:
                self._verdicts.forget([subject])

    async def _give_away(self, report: EngineReport, subjects: Collection[int]) -> None:
        if report.unanswered is None or not self._engine.goes_by_our_config(report):
            return
        shared = shared_groups(self._config)
        rules = {
            rule.index
            for rule in with_listeners(self._config.rules)
            if rule.group in shared and (rule.index in subjects or ROUTERS[rule.vip.version] in subjects)
        }
        self._inherited = report.unanswered if self._inherited is None else self._inherited
        if time.monotonic() - self._began_s < _INHERITED_S * self._config.timing.slack:
            rules |= self._inherited
        if rules != report.unanswered:
            await self._engine.call(SetUnanswered(sorted(rules)))

    def _findings(self, away: Collection[int], others: Sequence[ProbePeer]) -> Iterator[Finding]:
        """A router that answers no node may ignore such questions. `AnswerWatch` tells if the kernel misses it, too."""
        me, names = self._config.me, {node.id: node.name for node in self._config.nodes}
        for version, subject in ROUTERS.items():
            if subject in away:
                yield ROUTER_UNREACHABLE(server=me.name, version=version)
        for node, failed in ({me.id: self._verdicts.failed} | {peer.node: peer.failed for peer in others}).items():
            for rule in (self._rules[index] for index in sorted(failed.keys() & self._rules.keys())):
                place = {"vip": rule.vip, "protocol": rule.protocol, "port": rule.port}
                yield _KINDS[failed[rule.index]](server=names.get(node, node), **place)
