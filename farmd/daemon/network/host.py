# SPDX-License-Identifier: Apache-2.0
"""Keeps this server as its farm needs it: filter, VIPs, virtual MAC.

Other programs change a host, too: NetworkManager takes the VIPs off lo, netplan makes an interface again, a bond gets
another MAC address. farmd checks each second, and at once when the kernel reports a change. It repairs what it can.
While a repair fails, filter or fence do not act, or the kernel surely cannot answer clients, this node hands its
buckets over.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from time import monotonic

from farmd.base.errors import FarmError, KernelError
from farmd.base.findings.catalogue.network import (
    DUPLICATE_MAC,
    HOST_CANNOT_ANSWER,
    HOST_ISOLATED,
    HOST_SETUP_FAILED,
    INTERFACE_IN_BRIDGE,
    VIRTUAL_MAC_MOVED,
    VIRTUAL_MAC_TAKEN,
    VIRTUAL_MAC_UNHEARD,
)
from farmd.base.findings.catalogue.traffic import NO_LISTENER_YET
from farmd.base.findings.finding import Finding, parts_of
from farmd.cluster.engine.calls import AnnounceVips, SetHost
from farmd.cluster.filter.control import Filter
from farmd.cluster.filter.routes import duplicate_macs
from farmd.cluster.filter.safeguards import SafeguardCheck
from farmd.config.farm.values import Delivery, FarmConfig
from farmd.daemon.network.probes.address_conflicts import AddressConflicts
from farmd.daemon.network.probes.forwarding import ForwardingProbes
from farmd.daemon.network.probes.listeners import UnservedRules
from farmd.daemon.policy.health import named
from farmd.daemon.runtime.controller import Controller, ControllerStatus, EmitEvent, StepResult
from farmd.daemon.runtime.engine import EngineSupervisor
from farmd.daemon.runtime.offenders import Offenders
from farmd.host.frames import impostor, reach, solicited
from farmd.host.frames.reach import Reach
from farmd.host.net import interfaces
from farmd.host.net.changes import KernelChanges
from farmd.host.net.listeners import Listener
from farmd.host.vips import setup, watch
from farmd.host.vips.answering import AnswerWatch
from farmd.host.vips.watch import HostPicture
from farmd.model.answers import ServiceData
from farmd.model.network.interfaces import InterfaceFacts
from farmd.model.network.rules import Rule
from farmd.model.runtime.events import EventType

_TRIES = 3
"""Repairs in one check: a program that removes one VIP removes the next VIP a moment later."""
_SHOWN_S = 300.0
"""Seconds for which a host that sent from the virtual MAC stays a problem. An idle host sends only this rarely."""


class HostController(Controller):
    """Checks and repairs this host's filter, VIPs and interfaces, and tells the engine whether it can serve."""

    name = "services"
    every_s = 1.0

    def __init__(
        self,
        config: FarmConfig,
        hash_key: bytes,
        filter_: Filter | None,
        facts: Sequence[InterfaceFacts],
        engine: EngineSupervisor,
        listeners: Callable[[], Collection[Listener]],
        emit: EmitEvent,
    ) -> None:
        """Set up the checks of this host.

        `facts` describe the interfaces that have the filter; if `filter_` is None, those that exist. `listeners`
        returns the ports on which something listens on this node.
        """
        super().__init__(emit)
        emit_unreadable = partial(emit, "host.unreadable")
        self._config = reach.with_saved_virtual_mac(config, emit_unreadable)
        self._hash_key = hash_key
        self._filter = filter_
        self._facts = {link.name: link for link in facts}
        self._engine = engine
        self._conflicts = AddressConflicts(config, facts, engine, emit)
        self._conflicts.config = self._config
        self._unserved = UnservedRules(config, filter_, engine, listeners, emit)
        self._safeguards = SafeguardCheck(filter_)
        self._groups: socket.socket | None = None
        self._capture_sockets: list[socket.socket] = []
        self._usual_mac = config.virtual_mac
        self._is_deaf = False
        self._probes = ForwardingProbes(config, hash_key)
        self._reach = None
        if config.spare_mac is not None:
            self._reach = Reach(config.virtual_mac, config.spare_mac, hash_key, self._config.virtual_mac)
        self._good: HostPicture | None = None
        """The host in its last good state; None: it has to be set up, as at the start and after a failure."""
        self._seen: HostPicture | None = None
        """The last picture, if that was good."""
        self._changes = KernelChanges()
        self._error: FarmError | None = None
        self._isolation = self._remedy = ""
        self._bridges: Sequence[tuple[str, str]] = ()
        self._answers = AnswerWatch(config.run_dir, emit_unreadable)
        self._is_needed = False
        """Whether no other node could take this node's clients.

        Stays True while the fault lasts. Otherwise faulty nodes would hand the clients to each other by turns.
        """
        self._engine_knows = False
        """Whether the engine was told that this host can serve. False at first: the last farmd may
        have said otherwise.
        """
        self._impostors = Offenders[str](_SHOWN_S)
        self._logged_impostors = Offenders[str](_SHOWN_S)
        self._moves = Offenders[str](_SHOWN_S)

    async def run(self) -> None:
        """Check and repair this host until cancelled."""
        news, loop = watch.subscribe(), asyncio.get_running_loop()

        def changed() -> None:
            if watch.drain_changes(news):
                self.wake()

        loop.add_reader(news, changed)
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._conflicts.run(), name="address conflicts")
                await super().run()
        finally:
            loop.remove_reader(news)
            news.close()
            self._safeguards.close()
            self._stop_listening()
            self._good = None  # The next run must open those sockets again.

    async def show(self) -> ControllerStatus:
        """Return for every rule whether its clients are served on this node, and all problems of this host."""
        return ControllerStatus(
            [self._service_status(rule) for rule in self._config.rules], findings=list(self._findings())
        )

    def _service_status(self, rule: Rule) -> ServiceData:
        """Return the status entry that says whether the clients of `rule` are served here, and if not, the first
        reason.
        """
        if rule in self._unserved.silent:
            problems = [self._no_listener_finding(self._unserved.silent)]
        elif self._is_deaf:
            problems = [self._mac_unheard_finding()]
        else:
            problems = [] if self._has_moved else self._impostor_findings()
            problems += [self._conflicts.finding(claim) for claim in self._conflicts.seen.now() if claim[0] == rule.vip]
        return ServiceData(rule=rule.name, served=not problems, why=problems[0].text if problems else "")

    def _findings(self) -> Iterator[Finding]:
        if self._isolation:
            yield HOST_ISOLATED(cause=self._isolation, remedy=self._remedy)
        for mac, nodes in duplicate_macs(self._config, {name: link.mac for name, link in self._facts.items()}).items():
            yield DUPLICATE_MAC(nodes=nodes, mac=mac.hex(":"))
        yield from (HOST_CANNOT_ANSWER(cause=fault.text, remedy=fault.remedy) for fault in self._answers.faults)
        yield from self._safeguards.findings
        yield from map(self._conflicts.finding, self._conflicts.seen.now())
        if self._unserved.unreported:
            yield self._no_listener_finding(self._unserved.unreported)
        if self._error is not None:
            yield HOST_SETUP_FAILED(**parts_of(self._error))
        yield from self._impostor_findings()
        if self._is_deaf:
            yield self._mac_unheard_finding()
        yield from self._probes.findings()
        yield from (INTERFACE_IN_BRIDGE(interface=name, bridge=bridge) for name, bridge in self._bridges)

    def interfaces(self) -> Sequence[InterfaceFacts]:
        """Return the interfaces for clients, as the last check has found them."""
        return tuple(self._facts.values())

    def served_by_nat(self) -> list[Listener]:
        """Return the ports that NAT leads to a service on this node.

        Empty behind a load balancer, where another server may have answered the test.
        """
        led = () if self._config.delivery is Delivery.EXTERNAL else self._unserved.led
        return [Listener(rule.protocol, rule.vip, rule.port) for rule in led]

    def _no_listener_finding(self, rules: Sequence[Rule]) -> Finding:
        return NO_LISTENER_YET(me=self._config.me.name, rules=named(rules))

    def _mac_unheard_finding(self) -> Finding:
        *head, last = self._usual_mac
        return VIRTUAL_MAC_UNHEARD(other_mac=bytes((*head, last ^ 2)).hex(":"))

    async def _stay_reachable(self) -> None:
        """Move the VIPs to the spare virtual MAC while a switch sends the usual MAC to one port only, and back after.

        The move updates filter and engine, and is saved and logged. Does nothing in a cluster without a spare MAC.
        """
        if self._reach is None:
            return
        mac = self._reach.poll()
        if self._isolation or self._bridges:
            self._reach.begin_anew()  # This host takes the frames itself, so the silence says nothing about the switch.
        self._is_deaf = self._reach.is_lost
        if self._is_deaf and self._moves.see(VIRTUAL_MAC_UNHEARD.code):
            self._emit("virtual-mac.lost", self._mac_unheard_finding().text)
        if mac == self._config.virtual_mac:
            return
        config = replace(self._config, virtual_mac=mac)
        if self._filter is not None:
            await asyncio.to_thread(self._filter.follow_interfaces, config, self._hash_key, tuple(self._facts.values()))
        await self._engine.move(mac)
        self._config = config
        self._conflicts.move(config)
        if not self._has_moved:  # The switches flood again, so they have forgotten those hosts.
            self._impostors = Offenders[str](_SHOWN_S)
        reach.save_virtual_mac(config)
        text = next((finding.text for finding in self._impostor_findings()), "VIPs are at the usual virtual MAC again")
        if self._moves.see(text):  # Log each text once: a forger can make the farm move every few seconds.
            self._emit("virtual-mac.moved", text)

    @property
    def _has_moved(self) -> bool:
        """Whether the VIPs are at the spare virtual MAC now."""
        return self._config.virtual_mac != self._usual_mac

    def _impostor_findings(self) -> list[Finding]:
        """Return a finding for each foreign host that sends from the cluster's virtual MAC."""
        hosts, mac = self._impostors.now(), self._usual_mac.hex(":")
        if not self._has_moved:
            return [VIRTUAL_MAC_TAKEN(host=host, mac=mac) for host in hosts]
        # The move proves that there is such a host, even if this node has not seen it.
        spare = self._config.virtual_mac.hex(":")
        return [VIRTUAL_MAC_MOVED(host=host, mac=mac, spare=spare) for host in hosts or ["a host"]]

    async def step(self) -> StepResult:
        """Check this host, repair it, and tell the engine whether it can serve."""
        await self._stay_reachable()
        self._probes.poll()
        for sender_text in {str(sender) for capture in self._capture_sockets for sender in impostor.senders(capture)}:
            self._impostors.see(sender_text)
            if self._logged_impostors.see(sender_text):
                self._emit("virtual-mac.abused", f"{sender_text} sends from the cluster's virtual MAC")
        is_stirred = self._changes.may_have_happened(monotonic())
        for _ in range(_TRIES):
            known, self._seen = None if is_stirred else self._seen, None
            picture = await asyncio.to_thread(self._observe_host, known)
            if self._filter is not None and self._filter.forget_lost({ifindex for _, ifindex, _ in picture.links}):
                self._good = None
            if picture == self._good:
                self._seen = picture
                break
            if not await self._repair(picture):
                break
        if is_stirred or self._answers.is_watching:
            with suppress(KernelError):  # A fault whose repair was refused shows in `status`.
                await self._keep_answering()
        with suppress(KernelError, OSError):  # What the last round has found still stands.
            await self._prove_safeguards()
        await self._notify_engine(picture)
        await self._unserved.poll()
        return StepResult()

    async def _prove_safeguards(self) -> None:
        """Verify that filter and fence still act, repair them if possible, and log repairs and new problems."""
        before = self._safeguards.findings
        if changes := await asyncio.to_thread(self._safeguards.check_and_repair, self._config, self.interfaces()):
            self._emit(EventType.HOST_MENDED, f"something else had changed this host: {'; '.join(changes)}")
        for finding in self._safeguards.findings:
            if finding not in before:
                self._emit(EventType.HOST_TROUBLE, finding.text, finding.as_event())

    async def _keep_answering(self) -> None:
        """Check and repair the kernel settings that this host needs to answer clients, and log what has changed."""
        before = self._answers.faults
        if changes := await asyncio.to_thread(self._answers.poll, self._config, monotonic()):
            self._emit(EventType.HOST_MENDED, f"something else had changed this host: {'; '.join(changes)}")
        for fault in self._answers.faults:
            if fault not in before:
                self._emit(EventType.HOST_TROUBLE, fault.text, {"code": HOST_CANNOT_ANSWER.code})
        if before and not self._answers.faults:
            self._emit(EventType.HOST_MENDED, "this host can answer its clients again")

    def _observe_host(self, known: HostPicture | None = None) -> HostPicture:
        """Return the present state of this host's interfaces and VIPs. Blocks.

        `known` is an earlier state since which the kernel has reported no change. It is reused if the kernel settings
        are still right, because changes of those are not all reported.
        """
        config, me = self._config, self._config.me
        if known is not None and setup.has_settings(config.interfaces, config.host_vips):
            return known
        others = {address: member.name for member in config.members if member != me for address in member.addresses}
        observed = watch.poll(config.interfaces, config.host_vips, me.addresses, others)
        self._isolation, self._remedy, self._bridges = observed.isolation, observed.remedy, observed.bridges
        # Where a balancer outside decides, a VIP may be on any interface.
        return replace(
            observed, astray=observed.astray.difference(config.floating_vips) if config.filters else frozenset()
        )

    async def _repair(self, picture: HostPicture) -> bool:
        """Set up filter and VIPs again on the host that `picture` shows, and return whether that succeeded.

        Emits an event for what was repaired, or for a new error.
        """
        before = self._facts
        try:
            changes = await asyncio.to_thread(self._set_up, picture)
        except FarmError as error:
            if str(error) != str(self._error):
                self._emit(EventType.HOST_TROUBLE, str(error), {"code": HOST_SETUP_FAILED.code})
            self._good, self._error = None, error
            return False
        if changes or self._error is not None:
            done = "; ".join(changes) or "everything is fine again"
            self._emit(EventType.HOST_MENDED, f"something else had changed this host: {done}")
        self._error = None
        # An interface that has appeared just now is handled by the next check.
        self._good = _good_picture(self._facts[name] for name in self._config.interfaces if name in self._facts)
        if self._config.delivery is Delivery.DIRECTED and self._facts != before:
            await self._engine.call(AnnounceVips())  # Neighbours may have cached an old MAC address for the VIPs.
        return True

    def _set_up(self, picture: HostPicture) -> list[str]:
        """Set up the filter, then the VIPs, on the interfaces in `picture`. Return a phrase for each thing repaired.

        Also reopens the listening sockets. Blocks, and raises FarmError, for example if an interface is missing.
        """
        config, present = self._config, [name for name, ifindex, _ in picture.links if ifindex]
        facts = self._facts | {link.name: link for link in interfaces.facts(present)}
        bare = []
        if self._filter is not None:
            filtered = {attachment.interface for attachment in self._filter.attachments}
            bare = [name for name in present if name in self._facts and name not in filtered]
            if bare or facts != self._facts:
                self._filter.follow_interfaces(config, self._hash_key, tuple(facts.values()))
        before, self._facts = self._facts, facts
        changes = [f"{name} had lost its filter" for name in bare]
        changes += [f"{name} is there now" for name in present if name not in before]
        changes += [f"{name} was made again" for name, old in before.items() if facts[name].ifindex != old.ifindex]
        changes += [f"{name} has a different MAC address" for name, old in before.items() if facts[name].mac != old.mac]
        try:
            changes += setup.apply(config, [facts[name] for name in present])
        finally:
            self._listen(present)
        interfaces.facts(config.interfaces)  # Raises an error that names a missing interface.
        return changes

    async def _notify_engine(self, picture: HostPicture) -> None:
        """Tell the engine whether this host can serve clients, unless the engine already knows that it can.

        `picture` is the host's present state. A fault that clients do not feel does not count.
        """
        present = {ifindex for _, ifindex, _ in picture.links if ifindex}
        filtered = self._filter is None or present <= {attachment.ifindex for attachment in self._filter.attachments}
        serves = self._error is None or (picture.serves and filtered)
        serves = serves and not self._safeguards.findings and not await self._gives_way()
        if serves and self._engine_knows:
            return
        self._engine_knows = False
        await self._engine.call(SetHost(serves))
        self._engine_knows = serves

    async def _gives_way(self) -> bool:
        """Return whether this node should hand its buckets over because some of its clients get no answer.

        The node keeps them if no other node serves one of its groups: its other clients would lose their last node.
        """
        if not any(fault.is_sure for fault in self._answers.faults):
            self._is_needed = False
            return False
        report, me = await self._engine.report(), self._config.me.id
        if (view := report.view) is not None:
            others = report.heard & (view.members - {me})
            self._is_needed |= any(table[me] and not any(table[node] for node in others) for table in view.weights)
        return not self._is_needed

    def _listen(self, names: Sequence[str]) -> None:
        """On the interfaces `names`, join the VIPs' multicast groups, and listen for claims, probes and impostors.

        The sockets of the last call are closed first. Without a filter, no new ones are opened.
        """
        config = self._config
        self._stop_listening()
        if not config.filters:
            return
        self._groups = solicited.join(config.vips, [self._facts[name] for name in names])
        self._conflicts.listen(names, self._facts.values())
        if config.delivery is Delivery.DIRECTED:
            self._probes.listen(self._facts[name] for name in names)
        if config.delivery is Delivery.FLOOD:
            self._capture_sockets = [impostor.listen(name, self._usual_mac) for name in names]
        if self._reach is not None and config.spare_mac is not None:
            links = [self._facts[name] for name in names]
            setup.prepare(replace(config, virtual_mac=config.spare_mac), links)
            self._reach.listen([(facts.name, facts.mac) for facts in links])

    def _stop_listening(self) -> None:
        """Close the sockets for multicast groups, address claims, probes, impostors and the kernel's changes."""
        for open_socket in (self._groups, *self._capture_sockets):
            if open_socket is not None:
                open_socket.close()
        self._groups, self._capture_sockets = None, []
        self._changes.close()
        self._conflicts.close()
        self._probes.close()
        if self._reach is not None:
            self._reach.close()


def _good_picture(facts: Iterable[InterfaceFacts]) -> HostPicture:
    """Return the picture of a host that has the interfaces `facts` and nothing wrong with it."""
    all_facts = list(facts)
    links = tuple((link.name, link.ifindex, link.mac) for link in all_facts)
    return HostPicture(
        links, frozenset(), frozenset(), jumbo=frozenset(link.name for link in all_facts if link.has_jumbo_frames)
    )
