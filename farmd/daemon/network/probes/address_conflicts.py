# SPDX-License-Identifier: Apache-2.0
"""Finds hosts outside of the farm that take its clients: a copied machine, or the server that had a VIP before."""

from __future__ import annotations

import asyncio
import select
import socket
from collections.abc import Iterable, Sequence
from contextlib import suppress
from time import monotonic

from farmd.base.errors import FarmError, KernelError
from farmd.base.findings.catalogue.network import ADDRESS_CLAIMED, VIP_CLAIMED, VIP_CLAIMED_AT_SPARE_MAC
from farmd.base.findings.finding import Finding
from farmd.base.net.packet_socket import PacketSocket
from farmd.base.waiting import readable
from farmd.cluster.engine.calls import AnnounceVips
from farmd.cluster.engine.kernel.announcer import Whereabouts, announcements
from farmd.cluster.filter.routes import peer_macs
from farmd.config.farm.values import Delivery, FarmConfig
from farmd.daemon.runtime.controller import Controller, EmitEvent, StepResult
from farmd.daemon.runtime.engine import EngineSupervisor
from farmd.daemon.runtime.offenders import Offenders
from farmd.host.frames import claims
from farmd.host.net.addresses import interface_of
from farmd.host.vips import other_interfaces
from farmd.model.network.interfaces import InterfaceFacts

_HEAR_S = 0.2
"""Pause before claims are read. Clients may believe a rival's claim for this long, until the farm answers it."""
_RIVALS_S = 20.0
"""How often the network is asked whether another host has a VIP."""
_MOVE_S = 5.0
"""Within this time all nodes have moved the VIPs to the farm's other virtual MAC."""
_BELIEVED_S = 60.0
"""Seconds for which a rival stays a problem after its last claim. Neighbours believe a claim about this long."""


class AddressConflicts(Controller):
    """Detects and contradicts other hosts that claim a VIP or this node's own address."""

    name = "address conflicts"
    first_s = _HEAR_S  # Lets the host's controller see the interfaces first.
    tolerates = ()

    def __init__(
        self, config: FarmConfig, links: Iterable[InterfaceFacts], engine: EngineSupervisor, emit: EmitEvent
    ) -> None:
        """Prepare to listen on the interfaces `links`. `config` has the usual virtual MAC, not the spare one."""
        super().__init__(emit)
        self.config = config
        """The configuration. The host's controller replaces it, so that it has the virtual MAC that is in use now."""
        self._spare_mac = config.spare_mac
        self._links = tuple(links)
        self._engine = engine
        self._peers: set[bytes] | None = None
        """The MAC addresses of the other nodes at the last step."""
        self._claim_sockets: list[socket.socket] = []
        self._claims = select.epoll()
        """Readable when one of `_claim_sockets` is. The kernel drops closed sockets from it."""
        self.seen = Offenders[claims.AddressClaim](_BELIEVED_S)
        self._doubtful: dict[claims.AddressClaim, float] = {}
        """Claims that VIPs are at the virtual MAC that is not used now, and when they were heard first."""
        self._settled_s = 0.0
        """When all nodes will have followed the last move."""

    def move(self, config: FarmConfig) -> None:
        """Record that the VIPs have moved to the virtual MAC of `config`.

        Around a move, the nodes themselves announce both MACs.
        """
        self.config, self._settled_s = config, monotonic() + _MOVE_S
        self._doubtful.clear()
        for vip in config.vips:  # A peer that moved first has made these claims, and they are true now.
            self.seen.forget((vip, config.virtual_mac))

    def listen(self, names: Sequence[str], links: Iterable[InterfaceFacts]) -> None:
        """Listen on the interfaces `names` for hosts that claim a VIP. `links` describes all interfaces."""
        self._links = tuple(links)
        self._claim_sockets = [
            capture for name in names for capture in claims.listen(name, (*self.config.vips, *self.config.me.addresses))
        ]
        for capture in self._claim_sockets:
            self._claims.register(capture, select.EPOLLIN)

    def close(self) -> None:
        """Close the sockets. No claim is heard until the next `listen`."""
        for capture in self._claim_sockets:
            capture.close()
        self._claim_sockets = []

    async def run(self) -> None:
        """Listen for claims, and ask the network for rivals, until cancelled."""
        # Two tasks: a step takes seconds, and the answer to a claim must not wait for that.
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._watch_claims(), name="address claims")
            await super().run()

    async def _watch_claims(self) -> None:
        """Read address claims as they come, contradict them with announcements, and report the rivals. Runs forever."""
        while self.config.filters:
            with suppress(TimeoutError):
                async with asyncio.timeout(
                    _RIVALS_S
                ):  # Wake without a new claim, too: `_foreign_claims` judges old ones.
                    await readable(self._claims)
            await asyncio.sleep(_HEAR_S)  # The pause keeps a flood of claims from occupying farmd.
            config = self.config
            own_macs = {link.mac for link in self._links}
            vip_claims, stolen = claims.heard(self._claim_sockets, config, own_macs)
            self._defend(stolen)
            if vip_claims and config.delivery is Delivery.DIRECTED:  # Every node rightly has the VIPs at its own MAC.
                nodes = own_macs | peer_macs(config)
                vip_claims = {(vip, mac) for vip, mac in vip_claims if mac not in nodes}
            if vip_claims:
                # A claim for the spare MAC may be a peer's that has moved there. If every node that has not moved
                # contradicted it, neighbours would be sent back to an address that does not reach that peer.
                may_be_a_move = all(mac == self._spare_mac for _, mac in vip_claims)
                with suppress(FarmError):
                    await self._engine.call(AnnounceVips(is_claimed=True, spokesman_only=may_be_a_move))
            # In a directed farm a claim may be a node's with a new MAC address. Only `claims.rivals` can tell.
            if config.delivery is not Delivery.DIRECTED:
                await self._report_rivals(self._foreign_claims(vip_claims))

    async def step(self) -> StepResult:
        """Ask the network which hosts have the VIPs, and report those that are not nodes of the cluster.

        Also renews the nftables rules that close the VIPs on other interfaces. Does nothing in a cluster without a
        filter.
        """
        if not self.config.filters:
            return StepResult()
        config, again_at_s = self.config, monotonic() + _RIVALS_S
        if self._peers is None:
            self._peers = peer_macs(config)
        else:
            with suppress(FarmError):  # A reload of nftables removes our table, and networks may come later.
                await asyncio.to_thread(other_interfaces.close, config)
        with suppress(FarmError):
            answers = await asyncio.to_thread(claims.rivals, self.config, self._links)
            # A peer's filter answers with its former MAC address until that peer's farmd has seen the new one.
            former, self._peers = self._peers, peer_macs(config)
            ours = former | self._peers
            await self._report_rivals({(vip, mac) for vip, macs in answers.items() for mac in macs - ours})
        return StepResult(again_s=max(again_at_s - monotonic(), 0.0))

    def _defend(self, stolen: Iterable[claims.AddressClaim]) -> None:
        """Announce again each of this node's own addresses that another host has claimed in `stolen`.

        Such a claim takes this node's packets, heartbeats too. A new claim also emits an event.
        """
        for claim in sorted(stolen, key=str):
            if self.seen.see(claim):
                self._emit("address.claimed", self.finding(claim).text)
            address, _ = claim
            with suppress(OSError, KernelError), PacketSocket() as wire:
                for name, frame in announcements(Whereabouts((address,), (interface_of(address),), None)):
                    wire.sendto(frame, (name, 0))

    def _foreign_claims(self, heard: set[claims.AddressClaim]) -> set[claims.AddressClaim]:
        """Return those of the claims `heard`, and of earlier doubtful ones, that come from outside the cluster.

        A claim for the spare virtual MAC counts only after `_MOVE_S`, because a peer may have moved there first.
        """
        now_s, other = monotonic(), self.config.spare_mac
        for claim in heard:
            if claim[1] == other and now_s >= self._settled_s:
                self._doubtful.setdefault(claim, now_s)
        ripe = {claim for claim, at_s in self._doubtful.items() if now_s - at_s > _MOVE_S}
        for claim in ripe:
            del self._doubtful[claim]
        return {claim for claim in heard if claim[1] != other} | {claim for claim in ripe if claim[1] == other}

    async def _report_rivals(self, rival_claims: set[claims.AddressClaim]) -> None:
        """Record each of `rival_claims` as a problem, and emit an event for those that are new.

        Claims for the virtual MAC in use are skipped. Nothing is recorded while the engine does not answer, or goes by
        another configuration.
        """
        with suppress(FarmError):
            # Name no rivals if a view has just put another configuration in force: its delivery may differ.
            if rival_claims and self._engine.goes_by_our_config(await self._engine.report()):
                for claim in sorted(rival_claims, key=str):
                    # The VIPs may have moved to the claim's MAC while this node waited for the engine.
                    if claim[1] != self.config.virtual_mac and self.seen.see(claim):
                        self._emit("vip.claimed", self.finding(claim).text)

    def finding(self, claim: claims.AddressClaim) -> Finding:
        """Return the finding that another host makes `claim` on a VIP or on this node's address."""
        address, mac = claim
        kind = VIP_CLAIMED if address in self.config.vips else ADDRESS_CLAIMED
        return (VIP_CLAIMED_AT_SPARE_MAC if self._is_for_unused_mac(claim) else kind)(address=address, mac=mac.hex(":"))

    def _is_for_unused_mac(self, claim: claims.AddressClaim) -> bool:
        """Return whether `claim` puts a VIP at the virtual MAC that is not in use now.

        Such a claim may be a node's: while its farmd is down, its engine does not learn that the VIPs have moved.
        """
        address, mac = claim
        return address in self.config.vips and mac == self.config.spare_mac
