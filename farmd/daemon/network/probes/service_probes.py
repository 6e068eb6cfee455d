# SPDX-License-Identifier: Apache-2.0
"""Finds out whether clients are served on this node, and moves them off it if another node does better.

A node's own checks go over loopback, which passes every firewall. So it has another node ask each of its services
through the VIP, the filter, the firewall and NAT. Clients behind a router also need that router, so it asks the router.
`LinkProbes` tries the networks themselves, and `SizeProbes` tries large frames.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress

from farmd.base.clock import boot_ns
from farmd.base.errors import FarmError, KernelError
from farmd.base.files.state_file import StateFile
from farmd.base.findings.catalogue.probes import (
    FLOATING_SERVICE_ENDED,
    UDP_UNPROBED,
)
from farmd.base.findings.catalogue.traffic import NETWORK_CUT_OFF
from farmd.base.findings.finding import Finding
from farmd.cluster.engine.calls import SetUnanswered
from farmd.cluster.engine.report import EngineReport
from farmd.cluster.filter.sessions import PROBE_PORTS, admitting
from farmd.config.farm.values import FarmConfig
from farmd.daemon.network.probes.link_probes import LinkProbes
from farmd.daemon.network.probes.probe_peers import MOST_PROBES, ProbePeer, ProbePeers, probe_of
from farmd.daemon.network.probes.size_probes import SizeProbes
from farmd.daemon.policy.health import owned_modules, unserved
from farmd.daemon.policy.owner_ports import OwnerPorts
from farmd.daemon.policy.probe_findings import ProbeMeanings
from farmd.daemon.policy.probe_verdict import NETWORKS, ROUTERS, ProbeVerdicts, is_port, network_subject, port_subject
from farmd.daemon.runtime.controller import Controller, EmitEvent, StepResult
from farmd.daemon.runtime.eligibility import Eligibility
from farmd.daemon.runtime.engine import EngineSupervisor
from farmd.host.frames.client_probe import Outcome
from farmd.host.frames.gateway import reachable
from farmd.host.net import interfaces
from farmd.host.net.listeners import Listener
from farmd.host.net.networks import Networks, links_of, own_networks
from farmd.host.net.routes import FAR, next_hops
from farmd.host.vips.probe_rules import ProbeRules
from farmd.model.cluster.nodes import NodeId
from farmd.model.network.interfaces import InterfaceFacts
from farmd.model.network.rules import Address, Rule

_ROUND_S = 6.0
"""Rarely enough for `ufw limit`, which bans an address at six connections in 30 s."""
_ROUTER_S = 1.0
_STALE_S = 30.0
"""Results count for this long while no other node probes."""
_INHERITED_S = 20.0
"""What the last farmd gave away stays so for this long: then this one has its own results, and its peers'."""


class ServiceProbes(Controller):
    """Has peers probe this node's services and routers, and gives up what fails only here.

    Behind an external load balancer, which does its own checks, only large frames are tried.
    """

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
        leave: Callable[[Mapping[str, Finding]], None],
        emit: EmitEvent,
        is_link_full: Callable[[], bool],
        eligibility: Eligibility,
    ) -> None:
        """Set up the probes, whose frames are authenticated with `key`.

        `links` returns the client interfaces, and `served` the ports that a socket or NAT serves. While `is_link_full`
        returns True, an unanswered probe does not count.

        `leave` gets the modules with one owner for which this node should make way, and why.
        """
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
        self._inherited_rules: frozenset[int] | None = None
        self._leave = leave
        self._is_link_full = is_link_full
        self._vips = frozenset(config.vips)
        self._networks: Networks = {}
        self._heartbeat_networks: Networks = {}
        self._routers: dict[int, list[Address]] = {}
        self._link_probes = LinkProbes(config, self._on_links)
        self._size_probes = SizeProbes(config, self._peers, eligibility, is_link_full, self._on_sizes)
        self._meanings = ProbeMeanings(config, self._link_probes.names)
        self._file = StateFile[list[str]](config.run_dir / "probes.json", [])
        self._inherited = self._meanings.subjects(self._file.read())
        self._link_probes.were_cut_off = {NETWORKS.index(subject) for subject in self._inherited if subject in NETWORKS}
        self._worse = set(self._inherited)
        """The subjects that fail here and pass elsewhere."""
        self._ports = OwnerPorts(config, self._inherited)
        self._rounds = 0

    def is_probed(self, node: NodeId) -> bool:
        """Return whether other nodes probe the rules of `node`, which may be this node."""
        if node == self._config.me.id:
            return not self._rules.keys().isdisjoint(self._verdicts.outcomes)
        return any(self._rules.keys() & (peer.passed | peer.suspect) for peer in self._peers.heard if peer.node == node)

    def lossy_nodes(self) -> frozenset[NodeId]:
        """Return the nodes through which clients must not be led, because they alone lose large frames."""
        return self._size_probes.lossy_nodes()

    async def run(self) -> None:
        """Run the probes of services, links and sizes until cancelled."""
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._link_probes.run(), name="link probes")
                tasks.create_task(self._size_probes.run(), name="size probes")
                await super().run()
        finally:
            self._peers.close()

    async def step(self) -> StepResult:
        """Probe this node's rules and routers if that is due, and announce the results to the peers and the engine."""
        verdicts = self._verdicts
        is_due = time.monotonic() >= self._due_s
        self._find_networks(is_due=is_due)
        self._announce()
        if not self._config.filters:
            self._due_s = time.monotonic() + _ROUND_S if is_due else self._due_s
            await self._give_up_failing(await self._engine.report())
            return StepResult(list(self._size_probes.findings()))
        routers = [router for of_version in self._routers.values() for router in of_version]
        self._link_probes.follow(self._networks, self._peers.heard, routers)
        self._peers.name_hosts(self._link_probes.sources, self._link_probes.hosts)
        report = await self._engine.report()
        if is_due or any(subject not in NETWORKS for subject in verdicts.suspect - verdicts.failed.keys()):
            if self._inherited:  # What the last farmd has found must not wait for the probes.
                await self._give_up_failing(report)
            self._due_s = time.monotonic() + _ROUND_S
            await asyncio.gather(self._probe_rules(report), self._probe_routers())
            self._announce()
            report = await self._engine.report()
        await self._give_up_failing(report)
        data = list(self._meanings.data(verdicts.outcomes))
        return StepResult([*self._findings(report), *self._size_probes.findings(), *self._nftables_findings], data)

    def _on_news(self, suspect: frozenset[int]) -> None:
        """Probe again at once, because a peer is new or has reported new failing probes.

        `suspect` are the subjects (rules, ports or routers) of those probes. This node's earlier passes of them no
        longer count.
        """
        self._verdicts.forget(suspect & self._verdicts.passed)
        self._due_s = 0.0
        self.wake()

    async def _on_links(self, are_answered: Mapping[int, bool]) -> None:
        """Record a round of `LinkProbes`: by group, whether its networks answer. Then announce it and act on it.

        Ignored on a node with only one interface: if that is dead, its heartbeats stop, which is faster.
        """
        outcomes = {
            network_subject(group): Outcome.ANSWERED if is_answered else Outcome.SILENT
            for group, is_answered in are_answered.items()
        }
        is_calm = all(are_answered.values()) and outcomes.keys() <= self._verdicts.passed
        if is_calm or not self._peers.has_second_way:
            return
        report = await self._engine.report()
        for subject, outcome in outcomes.items():
            self._verdicts.record_outcome(subject, outcome)
        if not report.has_lease:
            self._verdicts.forget(outcomes)
        self._announce()
        await self._give_up_failing(report)

    async def _on_sizes(self) -> None:
        """Announce and act on news about large frames."""
        self._announce()
        await self._give_up_failing(await self._engine.report())

    def _announce(self) -> None:
        networks = {**self._heartbeat_networks, **self._networks}
        addresses = {link.name: [interface.ip for interface in own] for link, own in networks.items()}
        verdicts = self._verdicts
        self._peers.announce(addresses, verdicts.passed, verdicts.suspect, verdicts.failed, self._size_probes.states)

    def _find_networks(self, *, is_due: bool) -> None:
        """Find this node's networks, and listen for peers on them.

        That includes links that carry only heartbeats, so that nodes can tell each other of a dead client interface.
        Those are looked up only if `is_due`.
        """
        networks = own_networks(self._links())
        # While keepalived hands a VIP over, that is on an interface, too.
        self._networks = {
            link: [interface for interface in own if interface.ip not in self._vips] for link, own in networks.items()
        }
        if is_due:
            elsewhere = set(self._config.me.addresses).difference(
                interface.ip for own in networks.values() for interface in own
            )
            others = own_networks(interfaces.every()) if elsewhere else {}
            self._heartbeat_networks = {
                link: own for link, own in others.items() if any(interface.ip in elsewhere for interface in own)
            }
        self._peers.listen([*networks, *self._heartbeat_networks])
        self._size_probes.follow(self._networks, self._heartbeat_networks)

    async def _probe_rules(self, report: EngineReport) -> None:
        """Have peers probe this node's served rules and owner ports through the VIPs, and record the outcomes."""
        now_s = time.monotonic()
        rules, ports = await self._rules_to_probe(report)
        subjects = {rule: rule.index for rule in rules}
        still_valid = {*subjects.values(), *map(port_subject, ports)} if now_s - self._answered_s <= _STALE_S else set()
        self._verdicts.forget(
            {subject for subject in self._verdicts.outcomes if subject in self._rules or is_port(subject)} - still_valid
        )
        subjects = {port: port_subject(port) for port in ports} | subjects
        passed = self._verdicts.passed
        due = sorted(
            subjects,
            key=lambda candidate: (subjects[candidate] in passed, self._probed_s.get(subjects[candidate], 0.0)),
        )
        self._rounds += 1
        asked: dict[tuple[NodeId, Address], tuple[ProbePeer, dict[Rule, int]]] = {}
        for rule, port in zip(due, random.sample(PROBE_PORTS, MOST_PROBES), strict=False):
            self._probed_s[subjects[rule]] = now_s
            if client := self._client_of(rule.vip):
                asked.setdefault((client[0].node, client[1]), (client[0], {}))[1][rule] = port
        if not asked or not report.has_lease:
            return
        await self._prepare_nftables()
        results = await asyncio.gather(
            *(self._probe_by_peer(peer, source, client_ports) for (_, source), (peer, client_ports) in asked.items())
        )
        after = await self._engine.report()
        if not (after.has_lease and after.boot == report.boot):
            return
        for rule, outcome in (pair for outcomes in results for pair in outcomes.items()):
            self._answered_s = now_s
            if outcome is Outcome.SILENT and self._is_link_full():
                continue
            if rule in rules:
                self._verdicts.record_outcome(rule.index, outcome.for_client)
            if rule in ports and (counted := self._ports.counted(rule, outcome, now_s)):
                self._verdicts.record_outcome(port_subject(rule), counted.for_client)

    async def _rules_to_probe(self, report: EngineReport) -> tuple[list[Rule], list[Rule]]:
        """Return (rules, owner ports) that peers should probe on this node now.

        The rules are those that get clients here and look served from inside. The owner ports are single ports of
        floating VIPs, which `OwnerPorts` chooses. Both are empty without a view of this configuration.
        """
        view = report.view
        if view is None or not self._engine.goes_by_our_config(report):
            return [], []
        rules = [rule for rule in self._rules.values() if view.weights[rule.group][self._config.me.id]]
        served = await asyncio.to_thread(self._served) if rules or self._ports.are_any else ()
        silent = unserved(self._config, rules, served) if rules else ()
        rules = [rule for rule in rules if rule not in silent and rule.index not in report.missing]
        return rules, self._ports.wanted(served, time.monotonic(), rules)

    def _client_of(self, vip: Address) -> tuple[ProbePeer, Address] | None:
        """Return a peer and its address from which to probe `vip`, or None if no peer is in a suitable network.

        An address in the VIP's own network is preferred. The choice rotates among the peers, because one may be banned.
        """
        candidates = [
            (vip in own.network, peer, address)
            for link in links_of(vip, self._networks)
            for peer in self._peers.heard
            if peer.interface == link.name
            for own in self._networks[link]
            for address in peer.addresses
            if address.version == vip.version and address in own.network
        ]
        best = [candidate for candidate in candidates if candidate[0]] or candidates
        return best[self._rounds % len(best)][1:] if best else None

    async def _prepare_nftables(self) -> None:
        """Install the nftables rules that detect probes which get no answer (UDP), or record why that failed."""
        try:
            await self._nftables.prepare()
            self._nftables_findings = []
        except KernelError as error:
            self._nftables_findings = [UDP_UNPROBED(me=self._config.me.name, cause=error.cause)]

    async def _probe_by_peer(self, peer: ProbePeer, source: Address, ports: Mapping[Rule, int]) -> dict[Rule, Outcome]:
        """Have `peer` probe the rules in `ports` on this node from the address `source`. Return the outcomes by rule.

        The values of `ports` are the client ports to probe from. Rules whose outcome is unknown are left out; all of
        them if `peer` does not answer.
        """
        probes = {rule: probe_of(rule, source, port) for rule, port in ports.items()}
        probes = {rule: probe for rule, probe in probes.items() if probe.is_answerable or not self._nftables_findings}
        with admitting(
            self._config.pin_dir, [(admitted.protocol, admitted.ends) for admitted in probes.values()], boot_ns()
        ):
            results = await self._peers.ask(peer, source, {rule: ports[rule] for rule in probes}) if probes else None
        if results is None:
            return {}
        outcomes = dict(zip(probes, results, strict=True))
        if mute := {rule: outcomes.pop(rule) for rule, probe in probes.items() if not probe.is_answerable}:
            with suppress(KernelError):  # A firewall's reload has just removed the table.
                arrived = await self._nftables.arrived()
                outcomes |= {
                    rule: Outcome.ANSWERED if ports[rule] in arrived else reported for rule, reported in mute.items()
                }
        return outcomes

    async def _probe_routers(self) -> None:
        """Probe the routers by ARP or Neighbour Discovery. The kernel notices a dead one only after half a minute."""
        by_index = {link.ifindex: link for link in self._networks}

        async def answers(router: Address, link: InterfaceFacts) -> bool:
            """Return whether `router` answers on `link`."""
            own = next((interface.ip for interface in self._networks[link] if router in interface.network), None)
            return await reachable(router, link, _ROUTER_S * self._config.timing.slack, own)

        for version, subject in ROUTERS.items():
            ends = [(FAR[version], vip) for vip in self._config.vips if vip.version == version and self._peers.heard]
            hops = [(router, by_index[index]) for router, index in next_hops(ends) if index in by_index]
            self._routers[version] = [router for router, _ in hops]
            if results := await asyncio.gather(*(answers(*hop) for hop in hops)):
                if all(results) or not self._is_link_full():
                    self._verdicts.record_outcome(subject, Outcome.ANSWERED if all(results) else Outcome.SILENT)
            else:
                self._verdicts.forget([subject])

    def _peers_in_view(self, report: EngineReport) -> list[ProbePeer]:
        return [peer for peer in self._peers.latest if report.view is not None and peer.node in report.view.members]

    async def _give_up_failing(self, report: EngineReport) -> None:
        """Hand over to other nodes the modules and rules whose probes fail on this node and pass on another.

        Modules with one owner go to the `leave` callback, and shared rules to the engine. Each call also withdraws what
        no longer fails, and saves the list for the next farmd.
        """
        others = self._peers_in_view(report)
        now_s = time.monotonic()
        is_young = now_s - self._began_s < _INHERITED_S * self._config.timing.slack
        self._inherited = self._inherited - self._verdicts.passed if is_young else set()
        worse = self._verdicts.given_away(now_s, {subject for peer in others for subject in peer.passed})
        if worse | self._inherited != self._worse:
            self._worse = worse | self._inherited
            self._file.try_write(self._meanings.names(self._worse))
        if not self._engine.goes_by_our_config(report):
            return
        lossy = self._size_probes.cut_off()
        self._size_probes.give_up_shared(report, lossy)
        self._leave(self._meanings.to_leave(report, self._worse, {peer.node: peer.failed for peer in others}, lossy))
        if report.unanswered is None:
            return
        if self._inherited_rules is None:
            self._inherited_rules = report.unanswered
        rules = self._meanings.shared_rules(worse).union(self._inherited_rules if is_young else ())
        if rules != report.unanswered:
            await self._engine.call(SetUnanswered(sorted(rules)))

    def _findings(self, report: EngineReport) -> Iterator[Finding]:
        me = self._config.me
        others = self._peers_in_view(report)
        passed_elsewhere = {subject for peer in others for subject in peer.passed}
        findings = list(self._meanings.findings(me.id, self._verdicts.failed, self._worse))
        for peer in others:
            worse = peer.failed.keys() & (passed_elsewhere | self._verdicts.passed)
            findings += self._meanings.findings(peer.node, peer.failed, worse)
        yield from findings
        cut_off = {finding.values["peer"] for finding in findings if finding.kind is NETWORK_CUT_OFF}
        peer_ids = {peer.node for peer in others}
        names = {node.id: node.name for node in self._config.nodes if node.id in peer_ids and node.name not in cut_off}
        yield from self._link_probes.findings({} if me.name in cut_off else names)
        ended = {self._config.groups[group].name: ports for group, ports in self._ports.ended(passed_elsewhere).items()}
        for module in owned_modules(self._config, report) if ended and self._engine.goes_by_our_config(report) else ():
            if module.name in ended:
                yield FLOATING_SERVICE_ENDED(
                    server=me.name, module=module.name, ports=list(map(str, ended[module.name]))
                )
