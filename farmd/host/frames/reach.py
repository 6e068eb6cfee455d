# SPDX-License-Identifier: Apache-2.0
"""Notices that frames for the virtual MAC no longer reach every node, and says which address to use instead.

A switch that has seen one frame *from* the virtual MAC sends all frames *for* it to that port only, so clients reach no
node. Therefore the farm has a spare address. Every second, each node sends a small frame to both addresses, from its
own. A node that hears a peer only at the spare address knows that the usual one is lost. All nodes accept frames for
both addresses, so they need not agree. The frames are signed with the farm's hash key and numbered, so an
unauthenticated client cannot forge them, and can replay one only until a farmd that has just started hears a newer one.

The switch's port may be a node's own. That node still hears everybody at the usual address. So a node that has lost
the usual address says so in its frames, and the nodes that hear this move, too.

A third frame goes to the broadcast address, and shows that the other two were sent. So only the time in which a peer
is heard there counts against the switch: a farmd that is busy or stopped sends nothing, and reads nothing.
"""

from __future__ import annotations

import hashlib
import os
import socket
import time
from collections import deque
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import replace

from farmd.base.errors import reason
from farmd.base.net.packet_socket import queued
from farmd.config.farm.values import FarmConfig
from farmd.host.frames.neighbour import ETH_P_FARM
from farmd.host.frames.packet_filter import Instruction, accept_if, attach, bytes_at, open_capture

_RUN, _NUMBER, _SIGNATURE = slice(14, 22), slice(22, 30), slice(30, 46)
"""Which run of farmd sent the frame, its number in that run, and the signature on all that."""
FRAME_BYTES = 60
_LOSS_BYTES = FRAME_BYTES - _SIGNATURE.stop
"""The rest is a second signature if the sender has lost the usual address, else zeros."""
_AT_ONCE = 4096
"""Frames read in one round at most: some 20 ms of work."""
_QUEUE_BYTES = 1 << 22
"""Receive buffer with room for `_AT_ONCE` frames."""
_SO_RCVBUFFORCE = 33
_FLOOD, _SIEGE_ROUNDS = 1024, 10
"""After a round with `_FLOOD` invalid frames, only known nodes' addresses are heard for `_SIEGE_ROUNDS` rounds."""
_MISSED = 2
"""The usual address is lost if a peer is heard only at the spare address for this many rounds in a row."""
_SILENT_S = 10.0
"""Both addresses count as lost if peers were heard only at the broadcast address for this long."""
_ROUND_S = 1.5
"""One round counts for this much of a silence at most, however late it has come."""
_EVERYBODY = b"\xff" * 6
_GAP_S, _GAPS_S, _LATELY_S = 3.0, 20.0, 60.0
"""Both also count as lost if gaps longer than `_GAP_S` add up to `_GAPS_S` within `_LATELY_S`. A host that sends from
both addresses may pause every few seconds.
"""

_PLACE = "virtual-mac"
"""The file in `run_dir` that holds the virtual MAC in use. It matters only if that is the spare address."""

MacPair = tuple[bytes, bytes]
"""A frame's destination and source MAC address."""


def with_saved_virtual_mac(config: FarmConfig, report: Callable[[str], None] = lambda _: None) -> FarmConfig:
    """Return `config` with the virtual MAC that was in use when the last farmd ended: neighbours have cached it.

    `report` gets a sentence if that farmd has left a note which cannot be read.
    """
    path = config.run_dir / _PLACE
    try:
        if (mac := bytes.fromhex(path.read_text())) == config.spare_mac:
            return replace(config, virtual_mac=mac)
    except FileNotFoundError:
        pass  # The farm has not changed its address since this server's start.
    except (OSError, ValueError) as error:
        report(
            f"{path} cannot be read: {reason(error)}. So farmd begins with the usual virtual MAC. "
            "If the cluster uses the spare one, farmd finds that out within seconds"
        )
    return config


def save_virtual_mac(config: FarmConfig) -> None:
    """Write the virtual MAC of `config` to a file in `run_dir`, from which the next farmd's
    `with_saved_virtual_mac` reads it.
    """
    with suppress(OSError):  # The next farmd finds out by itself, in three seconds.
        (config.run_dir / _PLACE).write_text(config.virtual_mac.hex())


class Choice:
    """Chooses which of the usual and the spare virtual MAC brings frames to every node. Pure."""

    def __init__(self, usual: bytes, spare: bytes, best: bytes = b"") -> None:
        """Start with the virtual MAC `best`, which was used last, or else with `usual`."""
        self.usual, self.spare = usual, spare
        self.best = best or usual
        self.has_lost = False
        """This node itself has found the usual address lost. What peers say does not count, or none would go back."""
        self._rounds: deque[frozenset[MacPair]] = deque(maxlen=_MISSED)

    def end_round(self, heard: Collection[MacPair], *, peer_has_lost: bool = False) -> bytes:
        """Record one round of test frames, and return the virtual MAC to use now.

        `heard` has the destination and source MAC of each frame since the last call. The spare MAC is chosen if a peer
        was heard only there for `_MISSED` rounds, or if `peer_has_lost` says that a peer has lost the usual MAC. The
        usual MAC is chosen again once all senders are heard there.
        """
        self._rounds.append(frozenset(heard))
        senders = {sender for _, sender in heard}
        at_usual = {sender for sender in senders if any((self.usual, sender) in pairs for pairs in self._rounds)}
        lost = {sender for sender in senders - at_usual if all((self.spare, sender) in pairs for pairs in self._rounds)}
        if lost and len(self._rounds) == _MISSED:
            self.best, self.has_lost = self.spare, True
        elif at_usual == senders != set():
            self.best, self.has_lost = self.spare if peer_has_lost else self.usual, False
        return self.best


class Silence:
    """How long no other node was heard, now and lately. Pure."""

    def __init__(self, now_s: float) -> None:
        self._heard_s = now_s
        self._gaps: list[tuple[float, float]] = []
        """When each ended, and how long it was."""

    def end(self, now_s: float) -> None:
        """Record that a node was heard at `now_s`, which ends the current silence."""
        if (gap_s := now_s - self._heard_s) > _GAP_S:
            self._gaps = [(at_s, long_s) for at_s, long_s in self._gaps if at_s > now_s - _LATELY_S] + [(now_s, gap_s)]
        self._heard_s = now_s

    def is_long(self, now_s: float) -> bool:
        """Return whether the silence, or the sum of recent ones, is so long that clients hardly get through either."""
        lately_s = sum(long_s for at_s, long_s in self._gaps if at_s > now_s - _LATELY_S)
        return now_s - self._heard_s >= _SILENT_S or lately_s >= _GAPS_S


class Reach:
    """Exchanges test frames at both virtual MACs with the other nodes, to find out which one works."""

    def __init__(self, usual: bytes, spare: bytes, key: bytes, best: bytes = b"") -> None:
        """Set up the test of the virtual MACs `usual` and `spare`.

        `key` is a secret of the nodes, and `best` the address that was used last.
        """
        self._choice = Choice(usual, spare, best)
        self._signer = FrameSigner(key)
        self._wires: list[tuple[socket.socket, bytes]] = []
        self._watched_s = 0.0
        """The clock of `_silence`. It runs only while peers are known to send."""
        self._sent_s = time.monotonic()
        """When a frame of a peer last came, at any address."""
        self._silence = Silence(self._watched_s)
        self._siege = 0
        """For how many more rounds only known nodes' frames are admitted."""

    def listen(self, links: Sequence[tuple[str, bytes]]) -> None:
        """Listen on `links` (interface, its MAC address) instead of the former ones. Raises KernelError."""
        self.close()
        for name, mac in links:
            wire = open_capture(name, ETH_P_FARM, self._admitted())
            wire.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, _QUEUE_BYTES)
            self._wires.append((wire, mac))

    def poll(self) -> bytes:
        """Read the peers' test frames, send this node's, and return the virtual MAC at which to announce the VIPs.

        Each call is one round of the test. It also updates `is_lost`, and tightens the sockets' filter
        during a flood of invalid frames.
        """
        before = self._siege
        sent = {pair for wire, _ in self._wires for pair in self._read(wire)}
        heard = {(to, sender) for to, sender in sent if to != _EVERYBODY}
        if before and self._siege == before:
            self._siege -= 1
        if bool(before) != bool(self._siege):
            for wire, _ in self._wires:
                attach(wire, self._admitted())
        now_s = time.monotonic()
        if sent:
            self._watched_s += min(now_s - self._sent_s, _ROUND_S)
            self._sent_s = now_s
        elif now_s - self._sent_s > _SILENT_S:
            self.begin_anew()  # Nothing says any more that the fault lasts.
        if heard:
            self._silence.end(self._watched_s)
        for wire, mac in self._wires:
            for to in self._addresses:
                with suppress(OSError):  # The interface is down or full: the next round comes.
                    wire.send(self._signer.frame(to, mac, has_lost=self._choice.has_lost))
        return self._choice.end_round(heard, peer_has_lost=any(sender in self._signer.losers for _, sender in heard))

    @property
    def _addresses(self) -> tuple[bytes, ...]:
        return self._choice.usual, self._choice.spare, _EVERYBODY

    @property
    def is_lost(self) -> bool:
        """Whether neither virtual MAC brings this node the frames that its peers send."""
        return self._silence.is_long(self._watched_s)

    def begin_anew(self) -> None:
        """Reset the measured time in which no peer was heard."""
        self._silence = Silence(self._watched_s)

    def close(self) -> None:
        """Close all sockets, which stops sending and receiving."""
        for wire, _ in self._wires:
            wire.close()
        self._wires = []

    def _read(self, wire: socket.socket) -> set[MacPair]:
        """Read the waiting frames from `wire`, and return the destination and source MAC of the valid ones.

        A flood of invalid frames starts a period in which only known nodes are admitted.
        """
        opened = [self._signer.open(frame) for frame in queued(wire, _AT_ONCE, FRAME_BYTES)]
        if opened.count(None) >= _FLOOD:
            self._siege = _SIEGE_ROUNDS
        return set(filter(None, opened))

    def _admitted(self) -> list[Instruction]:
        """Return the sockets' BPF filter: frames for the test's addresses, and during a flood only from known nodes."""
        program: list[Instruction] = []
        for to in self._addresses:
            ways = [to + sender for sender in self._signer.senders if self._siege] or [to]
            for way in ways:
                program += accept_if(bytes_at(0, way))
        return program


class FrameSigner:
    """Builds the authenticated test frames, and tells those of the cluster's nodes from all others."""

    def __init__(self, key: bytes) -> None:
        self._key = key
        self._run = os.urandom(8)
        self._sent = 0
        self._newest: dict[tuple[MacPair, bytes], bytes] = {}
        self.losers: set[bytes] = set()
        """The addresses of the nodes whose newest frame says that they have lost the usual address."""

    @property
    def senders(self) -> set[bytes]:
        """The MAC addresses of the nodes that were heard."""
        return {sender for (_, sender), _ in self._newest}

    def frame(self, to: bytes, sender: bytes, *, has_lost: bool = False) -> bytes:
        """Return the next authenticated test frame from the MAC `sender` to the MAC `to`.

        With `has_lost`, the frame tells the peers that this node has lost the usual virtual MAC.

        Frames carry a counter, not a time, because clocks may be set back.
        """
        self._sent += 1
        body = to + sender + ETH_P_FARM.to_bytes(2) + self._run + self._sent.to_bytes(8)
        return body + self._signature(body) + (self._loss(body) if has_lost else bytes(_LOSS_BYTES))

    def open(self, frame: bytes) -> MacPair | None:
        """Verify a test `frame`, and return its destination and source MAC; None if it is forged or replayed.

        A valid frame is remembered against replays, and adds its sender to `losers` or removes it from there.
        """
        heard, number = (frame[:6], frame[6:12]), frame[_NUMBER]
        before = self._newest.get((heard, frame[_RUN]), b"")
        if frame[_SIGNATURE] != self._signature(frame[: _NUMBER.stop]) or number <= before:
            return None
        self._newest[heard, frame[_RUN]] = number
        has_lost = frame[_SIGNATURE.stop : FRAME_BYTES] == self._loss(frame[: _NUMBER.stop])
        (self.losers.add if has_lost else self.losers.discard)(heard[1])
        return heard

    def _loss(self, body: bytes) -> bytes:
        """Return the second authentication tag for `body`, which says that the sender has lost the usual MAC."""
        return self._signature(body + b"lost")[:_LOSS_BYTES]

    def _signature(self, body: bytes) -> bytes:
        return hashlib.blake2b(body, digest_size=16, key=self._key, person=b"farmd reach").digest()
