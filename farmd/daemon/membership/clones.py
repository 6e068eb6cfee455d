# SPDX-License-Identifier: Apache-2.0
"""Names a server that sends a member's heartbeats from an address that is not a member's: usually that member's clone.

The kernel drops these datagrams before the engine sees them (`farmd.cluster.engine.net.source_filter`). A raw socket
gets copies. farmd reads a few of them each second, so a flood costs little, but may hide the clone.
"""

from __future__ import annotations

import secrets
import select
import socket
from collections.abc import Iterator
from contextlib import ExitStack, suppress

from farmd.base.clock import boot_ns
from farmd.base.findings.catalogue.members import NODE_CLONED
from farmd.base.findings.finding import Finding
from farmd.base.waiting import readable
from farmd.cluster.engine.net.source_filter import accept_unknown_sources
from farmd.cluster.engine.net.wire import Channel, Dropped, DropReason, sender_of
from farmd.daemon.runtime.configs import LocalConfigs
from farmd.daemon.runtime.controller import Controller, EmitEvent, StepResult
from farmd.daemon.runtime.offenders import Offenders
from farmd.model.cluster.nodes import BootId

_IN_A_ROW = 3
"""A sender counts as a clone after this many checks in a row: a member may use a new address not yet known here."""
_SHOWN_S = 10.0
_AT_ONCE = 64
_PACKET_BYTES = 2048
_UDP_BYTES = 8


class CloneMonitor(Controller):
    """Warns of clones of a node, by capturing foreign heartbeats at this node's own addresses."""

    name = "clones"
    every_s = first_s = 1.0

    def __init__(self, configs: LocalConfigs, emit: EmitEvent) -> None:
        super().__init__(emit)
        self._configs = configs
        config = self._config = configs.current.config
        self._members = {member.id: member for member in config.members}
        boot = BootId(secrets.randbits(64))
        self._channel = Channel(configs.current.ring, config.farm, config.me.id, boot, frozenset(self._members))
        self._clones = Offenders[Finding](_SHOWN_S)
        self._capture_sockets: list[socket.socket] = []
        self._counts: dict[Finding, int] = {}

    async def run(self) -> None:
        """Open the capture sockets, and watch them until cancelled."""
        with ExitStack() as stack:
            self._capture_sockets = [stack.enter_context(capture) for capture in self._open_captures()]
            await super().run()

    async def step(self) -> StepResult:
        """Return a warning for each clone of a node: a server that sends its heartbeats from a foreign address.

        While there is no suspect, first wait for a datagram from an unknown source. A sender counts after `_IN_A_ROW`
        steps in a row, and is then logged as an event.
        """
        if not self._counts and not self._open_findings.shown:
            with select.epoll() as poller:
                for capture in self._capture_sockets:
                    poller.register(capture, select.EPOLLIN)
                await readable(poller)
        self._counts = {
            clone: self._counts.get(clone, 0) + 1
            for capture in self._capture_sockets
            for clone in self._read_clones(capture)
        }
        for clone, count in self._counts.items():
            if count >= _IN_A_ROW and self._clones.see(clone):
                self._emit("member.cloned", clone.text)
        return StepResult(self._clones.now(), again_s=self.every_s)

    def _open_captures(self) -> Iterator[socket.socket]:
        """Yield a raw socket for each of this node's addresses, which captures heartbeats from unknown sources."""
        members = [str(address) for member in self._config.members for address in member.addresses]
        for address in self._config.me.addresses:
            family = socket.AF_INET if address.version == 4 else socket.AF_INET6
            with suppress(OSError), ExitStack() as undo:  # `HostController` reports an address that this server lacks.
                capture = socket.socket(family, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.IPPROTO_UDP)
                undo.enter_context(capture)
                accept_unknown_sources(capture, members, self._config.port)
                capture.bind((str(address), 0))
                undo.pop_all()
                yield capture

    def _read_clones(self, capture: socket.socket) -> set[Finding]:
        """Read waiting packets from `capture`, and return a finding for each foreign sender of a node's heartbeats.

        These may be mere replays.
        """
        clones = set()
        member_addresses = {
            str(address) for member in self._configs.newest.config.members for address in member.addresses
        }
        with suppress(OSError):  # The socket has no more packets.
            for _ in range(_AT_ONCE):
                packet, (source, *_rest) = capture.recvfrom(_PACKET_BYTES)
                ip_bytes = 4 * (packet[0] & 0xF) if capture.family == socket.AF_INET else 0
                datagram = packet[ip_bytes + _UDP_BYTES :]
                opened = self._channel.open(datagram, boot_ns(), frozenset())
                if source not in member_addresses and opened == Dropped(DropReason.MISNUMBERED):
                    member = self._members[sender_of(datagram)]
                    clones.add(NODE_CLONED(address=source, peer=member.name, addresses=member.addresses))
        return clones
