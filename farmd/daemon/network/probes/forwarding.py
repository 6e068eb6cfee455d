# SPDX-License-Identifier: Apache-2.0
"""Notices that the network drops the frames which the nodes of a directed farm send on to each other.

Frames for a node with eight interfaces have a marked source MAC (`ebpf/forward.h`), which a switch or hypervisor may
take for a forgery. Every second each node sends such a peer two signed probes: a plain one from its own address, and a
marked one. A dead peer, a cut cable or a full queue loses both kinds. So only a plain probe that comes alone counts
against the network.

Other peers get only the plain probe. It keeps this node's address in the switch's table on a link without heartbeats: a
switch that floods nothing drops frames for an address that it has forgotten.
"""

from __future__ import annotations

import random
import socket
from collections.abc import Iterable, Set
from contextlib import closing, suppress
from time import monotonic

from farmd.base.errors import KernelError
from farmd.base.findings.catalogue.network import FORWARDED_FRAMES_DROPPED
from farmd.base.findings.finding import Finding
from farmd.base.net.packet_socket import queued
from farmd.cluster.filter.routes import KernelRoutes
from farmd.cluster.filter.tables import forwarding_mac_prefix
from farmd.config.farm.values import FarmConfig
from farmd.host.frames.neighbour import ETH_P_FARM
from farmd.host.frames.packet_filter import accept_if, bytes_at, open_capture
from farmd.host.frames.reach import FRAME_BYTES, FrameSigner
from farmd.model.cluster.nodes import NodeId
from farmd.model.network.interfaces import InterfaceFacts

_ROUND_S = 0.9
"""The shortest round. The caller comes each second, but also at each change of this host."""
_ALONE = 10
"""A peer's marked frames count as dropped after this many rounds with its plain probe, and no marked one between."""
_SILENT = 5
"""A peer is forgotten after this many rounds in a row without a probe."""
_AT_ONCE = 1024
"""Frames read from one interface in one round at most."""


class LoneProbes:
    """Tracks on one interface which peers' plain probes arrive without the marked one. Peers go by their MAC. Pure."""

    def __init__(self) -> None:
        self._round = 0
        self._alone: dict[bytes, list[int]] = {}
        """By peer, the last rounds in which its plain probe came alone."""

    def end_round(self, plain: Set[bytes], marked: Set[bytes]) -> set[bytes]:
        """Record the MACs of the peers whose `plain` and `marked` probes came in this round.

        Returns the peers whose marked frames count as dropped: their plain probe has come alone in `_ALONE` rounds.
        """
        self._round += 1
        for peer in plain:
            self._alone[peer] = [*self._alone.get(peer, ()), self._round][-_ALONE:]
        self._alone = {
            peer: rounds
            for peer, rounds in self._alone.items()
            if peer not in marked and self._round - rounds[-1] < _SILENT
        }
        return {peer for peer, rounds in self._alone.items() if len(rounds) == _ALONE}


class ForwardingProbes:
    """Sends and receives the forwarding probes on the interfaces for clients."""

    def __init__(self, config: FarmConfig, key: bytes) -> None:
        self._config = config
        self._marker = forwarding_mac_prefix(config.farm)
        self._signer = FrameSigner(key)
        self._wires: list[tuple[InterfaceFacts, socket.socket, LoneProbes]] = []
        self._due_s = 0.0
        self._dropped: dict[str, list[str]] = {}
        """For each interface, the names of the peers whose marked frames do not arrive."""

    def listen(self, links: Iterable[InterfaceFacts]) -> None:
        """Open probe sockets on `links`, in place of the former ones. Raises KernelError."""
        self.close()
        for link in links:
            self._wires.append(
                (link, open_capture(link.name, ETH_P_FARM, list(accept_if(bytes_at(0, link.mac)))), LoneProbes())
            )

    def poll(self) -> None:
        """Evaluate the probes that have arrived and send the next ones, at most every `_ROUND_S`."""
        if not self._wires or monotonic() < self._due_s:
            return
        config, self._due_s, self._dropped = self._config, monotonic() + _ROUND_S, {}
        with suppress(KernelError), closing(KernelRoutes(config.pin_dir)) as routes:  # No filter: nothing is sent on.
            for link, wire, lone in self._wires:
                place, heard = config.interfaces.index(link.name), self._read(wire)
                peers = [(node, routes.mac_at(place, node.id)) for node in config.nodes if node != config.me]
                macs = {mac for _, mac in peers if any(mac)}
                marked = macs & {mac for node, mac in peers if not routes.reads_ttl(place, node.id)}
                reaching = {mac for node, mac in peers if mac not in marked or self._marked_mac(node.id) in heard}
                lost = lone.end_round(macs & heard, reaching)
                if lost:
                    self._dropped[link.name] = [node.name for node, mac in peers if mac in lost]
                for mac in macs:
                    self._send(wire, mac, [link.mac, self._marked_mac(config.me.id)] if mac in marked else [link.mac])

    def findings(self) -> list[Finding]:
        """Return a finding for each interface on which peers' marked frames do not arrive."""
        me, prefix = self._config.me.name, self._marker.hex(":")
        return [
            FORWARDED_FRAMES_DROPPED(peers=names, me=me, interface=interface, prefix=prefix)
            for interface, names in self._dropped.items()
        ]

    def close(self) -> None:
        """Close the probe sockets, and forget the results."""
        for _, wire, _ in self._wires:
            wire.close()
        self._wires, self._dropped = [], {}

    def _marked_mac(self, node: NodeId) -> bytes:
        """Return the marked source MAC that a client's frame has after `node` has forwarded it once.

        Probes use the same address, so that they cost the switch no further table entry.
        """
        return self._marker + bytes((node, 1))

    def _send(self, wire: socket.socket, to: bytes, sources: list[bytes]) -> None:
        # In random order: a queue that has room for only one probe must not always drop the marked one.
        for source in random.sample(sources, len(sources)):
            with suppress(OSError):  # The interface is down or full: the next round comes.
                wire.send(self._signer.frame(to, source))

    def _read(self, wire: socket.socket) -> set[bytes]:
        return {heard[1] for frame in queued(wire, _AT_ONCE, FRAME_BYTES) if (heard := self._signer.open(frame))}
