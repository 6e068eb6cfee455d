# SPDX-License-Identifier: Apache-2.0
"""Reads the engine's sockets, delivers members' messages, and limits the time that other traffic can cost.

A host that sends from a member's address can make us decrypt rubbish. The engine runs before all ordinary processes, so
it spends a quarter of its time on that at the most: a socket that brought too much rubbish rests for a moment, and for
a second it takes only datagrams with the numbers that members use next. So heartbeats get through a flood. A node that
has just started may be heard only between two such seconds (*sieges*).

A wake costs far more than a datagram. So while the engine *dozes*, routine datagrams wait until it wakes for another
reason, and are then handed on with the time of their arrival.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Sequence
from contextlib import suppress

from farmd.base.clock import boot_ns
from farmd.base.findings.catalogue.engine import (
    HEARTBEAT_FLOOD,
    HEARTBEAT_PORT_CLOSED,
    PEER_HAS_OTHER_KEY,
    PEER_MISNUMBERED,
    RESTORED_FROM_SNAPSHOT,
)
from farmd.base.findings.finding import Finding
from farmd.cluster.engine.net.arrival_clock import ArrivalClock, ClockSteps
from farmd.cluster.engine.net.transport import Arrival, SocketAddress, Transport
from farmd.cluster.engine.net.wire import Channel, Dropped, DropReason, Opened, sender_of
from farmd.cluster.protocol.values.commands import PeerStatus
from farmd.model.cluster.nodes import SILENT, MemberState, NodeId

_BATCH = 128
"""Datagrams taken from one socket before the loop looks at its timers again: two heartbeats of each peer."""
_RUSH = 64
"""A batch of at least this many datagrams, none of them new, is no coincidence."""
_WAKE_NS = 30_000
"""The cost of one turn of the event loop, on top of that of the datagrams."""
_PATIENCE_NS = 1_000_000
_SHARE = 4
"""One part in so many of the time may be spent on worthless datagrams."""
_REMEMBER_NS = 10_000_000_000
_SIEGE_NS = 1_000_000_000
_BACKLOG = 2048
"""So many copies may come in a rush without an attack. A peer's kernel keeps some hundred datagrams for a server that
does not answer ARP, and sends them when the cable is back. Another network has brought them long before."""
_QUIET_NS = 2 * _SIEGE_NS
"""After this time without rubbish, the next rubbish is a new matter."""
_NUMBERS_S = 0.01
"""How often a siege renews the numbers that it lets in. Until then copies from other heartbeat networks get in, too."""
_STRANGE = frozenset({DropReason.SHORT, DropReason.FOREIGN, DropReason.UNKNOWN_KEY, DropReason.FORGED})
"""A sender that knows a key causes none of these. Replayed datagrams are recognised by their number."""
_OF_ANOTHER_KEY = (DropReason.UNKNOWN_KEY, DropReason.FORGED)
_NOT_HEARD = SILENT | {MemberState.UNHEARD}


class Budget:
    """Decides when to stop reading a socket, so that worthless datagrams take only their share of the time."""

    def __init__(self, now_ns: int) -> None:
        self._wasted_ns = 0
        self._since_ns = now_ns

    def rest_ns(self, now_ns: int, took_ns: int, worthless: float) -> int:
        """Return how long to stop reading after a batch that took `took_ns`; 0 to read on.

        `worthless` is the fraction of the batch, from 0 to 1, that yielded no message.
        """
        self._wasted_ns += int((took_ns + _WAKE_NS) * worthless)
        if self._wasted_ns < _PATIENCE_NS:
            return 0
        rest_ns = _SHARE * self._wasted_ns - (now_ns - self._since_ns)
        self._wasted_ns, self._since_ns = 0, now_ns + max(0, rest_ns)
        return max(0, rest_ns)


class Receiver:
    """Reads the engine's sockets when they become readable, and when the engine asks."""

    def __init__(
        self,
        transport: Transport,
        channel: Channel,
        name: Callable[[NodeId], str],
        begin: Callable[[], object],
        deliver: Callable[[int, int, Opened], None],
        heard: Callable[[int, int], None],
        answered: Callable[[NodeId, int], None] = lambda *_: None,
        end: Callable[[], None] = lambda: None,
    ) -> None:
        """Set up the reading of `transport`'s datagrams, which `channel` decrypts.

        `name` gives a node's name, for warnings. `deliver` gets the current time, the arrival time, and a message.
        `begin` and `end` are called around each read that a datagram has triggered. `heard` gets the time and the index
        of the network on which a peer was heard. `answered` gets a peer that has answered a challenge, and the port
        from which it did.
        """
        self._transport = transport
        self._channel = channel
        self._name = name
        self._begin, self._end = begin, end
        self._deliver = deliver
        self._heard = heard
        self._answered = answered
        self._budget = Budget(boot_ns())
        self._steps = ClockSteps()
        self._clock = ArrivalClock(self._steps.has_stepped)
        self._networks: dict[socket.socket, int] = {}
        """The sockets that are read now, with the places of their heartbeat networks. One that rests is not."""
        self._is_dozing = False
        self._alert_until_ns = 0
        """Until then the engine does not doze, because it has seen rubbish, which could fill a socket meanwhile."""
        self._warnings: dict[str, tuple[Finding, int, NodeId | None]] = {}
        """Each warning, when there was last a reason for it, and the member that it suspects of having another key.
        While that member is heard, its key is right."""
        self._flood_source = ""
        """The address that rubbish came from last."""
        self._copies = 0
        """Datagrams in batches that had nothing new, since the last quiet time."""
        self._rubbish_ns = 0
        """When rubbish or such a batch came last."""
        self._siege: asyncio.TimerHandle | None = None
        self._siege_end_ns = 0
        self._numbers: set[int] = set()
        """In a siege, only datagrams with these sequence numbers are let in."""

    def listen(self) -> None:
        """Register all of the transport's sockets with the event loop, and close those that are no longer needed."""
        for sock in self._transport.take_unbound():
            asyncio.get_running_loop().remove_reader(sock)
            self._networks.pop(sock, None)
            sock.close()
        for sock in self._transport.readable:
            self._listen_to(sock)

    def doze(self, now_ns: int, *, may: bool) -> None:
        """Let routine datagrams wait for the next `read` without waking the engine, or stop doing so.

        They wait only if `may` is set, the kernel's timestamps are trusted, and no invalid datagrams have come lately.
        """
        is_dozing = may and self._clock.is_trusted and now_ns >= self._alert_until_ns
        if is_dozing != self._is_dozing:
            self._is_dozing = is_dozing
            for sock in self._networks:
                self._watch_twin(sock, is_wanted=not is_dozing)

    def read(self) -> None:
        """Read a batch of waiting datagrams from each socket, and deliver their messages."""
        for sock, network in tuple(self._networks.items()):
            began_ns = boot_ns()
            if arrivals := self._transport.receive(sock, _BATCH):
                self._clock.poll()
                self._process_batch(sock, network, arrivals, began_ns)

    def close(self) -> None:
        """Stop reading the sockets, and close the timer that detects clock steps."""
        self._networks.clear()
        self._steps.close()

    def _listen_to(self, own: socket.socket) -> None:
        """Register the heartbeat socket `own` with the event loop, unless it is closed.

        Its twin, the socket for routine datagrams, is registered too, unless those are left to wait (see `doze`).
        """
        if own.fileno() >= 0:
            self._networks[own] = self._transport.network(own)
            asyncio.get_running_loop().add_reader(own, self._on_readable)
            self._watch_twin(own, is_wanted=not self._is_dozing)

    def _watch_twin(self, own: socket.socket, *, is_wanted: bool) -> None:
        """Start or stop, as `is_wanted` says, waking the engine for routine datagrams.

        Those arrive at a second socket, the twin of the heartbeat socket `own`. Does nothing if there is no open twin.
        """
        if (twin := self._transport.twin(own)) is None or twin.fileno() < 0:
            return
        if is_wanted:
            asyncio.get_running_loop().add_reader(twin, self._on_readable)
        else:
            asyncio.get_running_loop().remove_reader(twin)

    def _on_readable(self) -> None:
        """Read all sockets between the `begin` and `end` callbacks. The event loop calls this."""
        self._begin()
        self.read()
        self._end()

    def _process_batch(self, own: socket.socket, network: int, arrivals: list[Arrival], began_ns: int) -> None:
        """Decrypt a batch of `arrivals` from the socket `own`, deliver the messages, and handle the dropped datagrams.

        `network` is the index of the socket's heartbeat network. `began_ns` is when reading the batch began, from which
        the time wasted on useless datagrams is counted.
        """
        if began_ns - self._rubbish_ns > _QUIET_NS:
            self._flood_source, self._copies = "", 0
        worthless = 0
        for stamp_ns, datagram, source in arrivals:
            now_ns = boot_ns()
            arrived_ns = self._clock.arrived_ns(stamp_ns, now_ns)
            opened = self._channel.open(datagram, now_ns, self._transport.nodes_at(source))
            if isinstance(opened, Opened):
                self._heard(arrived_ns, network)
                self._deliver(now_ns, arrived_ns, opened)
            elif opened.reason is not DropReason.PIECE:
                if opened.reason is DropReason.DUPLICATE:
                    self._heard(arrived_ns, network)
                worthless += 1
                self._handle_dropped(own, source, datagram, opened)
        if worthless:
            self._bound_waste(own, arrivals, worthless, began_ns)

    def _bound_waste(self, own: socket.socket, arrivals: list[Arrival], worthless: int, began_ns: int) -> None:
        """Limit the time spent on useless datagrams: pause the socket `own` if they have taken too much of it.

        `worthless` of the `arrivals` yielded no message, and reading them began at `began_ns`. In a flood this also
        warns, and for `_SIEGE_NS` has the kernel admit only the sequence numbers that members use next.
        """
        now_ns = boot_ns()
        if self._flood_source or worthless >= _RUSH:
            self._alert_until_ns = now_ns + _QUIET_NS
        if worthless == len(arrivals) >= _RUSH:
            self._copies, self._rubbish_ns = self._copies + worthless, now_ns
            if self._copies > _BACKLOG:  # Somebody replays datagrams.
                self._flood_source = arrivals[-1][2][0]
        if rest_ns := self._budget.rest_ns(now_ns, now_ns - began_ns, worthless / len(arrivals)):
            loop = asyncio.get_running_loop()
            self._networks.pop(own, None)
            loop.remove_reader(own)
            self._watch_twin(own, is_wanted=False)
            loop.call_later(rest_ns / 1e9, self._listen_to, own)
            if self._flood_source and self._siege is None:
                self._siege_end_ns = now_ns + _SIEGE_NS
                self._continue_siege()
                self._warn(HEARTBEAT_FLOOD(address=self._flood_source))

    def _continue_siege(self) -> None:
        """Renew the sequence numbers that the kernel admits during a flood, or admit all again once
        the siege is over.
        """
        if boot_ns() > self._siege_end_ns:
            self._siege, self._flood_source, self._numbers = None, "", set()
            self._transport.admit()
            return
        if (numbers := self._channel.expected()) != self._numbers:
            self._numbers = numbers
            with suppress(OSError):  # The kernel has no room for the filter: the other bounds have to do.
                self._transport.admit(numbers)
        self._siege = asyncio.get_running_loop().call_later(_NUMBERS_S, self._continue_siege)

    def is_besieged(self, now_ns: int) -> bool:
        """Return whether the sockets are filtered against a flood, or were within the last second.

        A living peer that was away may not be heard then.
        """
        return bool(self._siege_end_ns) and now_ns < self._siege_end_ns + _SIEGE_NS

    def warnings(self, peers: Sequence[PeerStatus] = ()) -> tuple[Finding, ...]:
        """Return the current warnings about heartbeat traffic: floods, wrong keys, a closed port, diverted frames.

        A warning that a node has another key is left out while `peers` shows that it is heard.
        """
        now_ns = boot_ns()
        heard = {peer.node for peer in peers if peer.state not in _NOT_HEARD}
        recent = (
            finding
            for finding, at_ns, suspect in self._warnings.values()
            if at_ns > now_ns - _REMEMBER_NS and suspect not in heard
        )
        if self._transport.segment.is_only_way:
            port = self._transport.sockets[0].getsockname()[1]
            return (*recent, HEARTBEAT_PORT_CLOSED(peers=list(map(self._name, self._transport.members)), port=port))
        return (*recent, *self._transport.thefts.warnings(now_ns, self._name, peers))

    def _handle_dropped(self, own: socket.socket, source: SocketAddress, datagram: bytes, dropped: Dropped) -> None:
        """Handle a datagram that yielded no message: send its reply, report an answered challenge, or warn.

        Raises if a peer shows that this server was restored from a snapshot.
        """
        if dropped.reply is not None:
            self._transport.reply(own, source, dropped.reply)
        if dropped.reason is DropReason.ANSWER:
            self._answered(sender_of(datagram), source[1])
        if dropped.reason in _STRANGE:
            self._flood_source, self._rubbish_ns = source[0], boot_ns()
        if dropped.reason is DropReason.OVERTAKEN:
            raise RESTORED_FROM_SNAPSHOT.error()
        if dropped.reason in _OF_ANOTHER_KEY and (sender := sender_of(datagram)) in self._transport.nodes_at(source):
            self._warn(PEER_HAS_OTHER_KEY(peer=self._name(sender), address=source[0]), suspect=sender)
        if dropped.reason is DropReason.MISNUMBERED:
            number = sender_of(datagram)
            names_at_source = [self._name(node) for node in self._transport.nodes_at(source)]
            self._warn(
                PEER_MISNUMBERED(peers=names_at_source, address=source[0], number=number, owner=self._name(number))
            )

    def _warn(self, finding: Finding, suspect: NodeId | None = None) -> None:
        """Remember `finding` as a current warning. It is hidden while the member `suspect` is heard."""
        self._warnings[f"{finding.kind.code} {finding.values}"] = (finding, boot_ns(), suspect)
