# SPDX-License-Identifier: Apache-2.0
"""Asks the services of another node at their VIPs, as a client would, without harm to them.

This host has the VIPs too, so its own stack can neither send such a packet nor take the answer. A TCP service gets a
SYN and a reset, and never sees a connection. A name server is asked for its name. Any other UDP service gets a datagram
that its node removes behind the firewall (`farmd.host.vips.probe_rules`).
"""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from enum import StrEnum

from farmd.base.net.checksum import DONT_FRAGMENT, ip_packet
from farmd.base.net.packet_socket import PacketSocket
from farmd.base.waiting import readable
from farmd.host.frames.packet_filter import LOAD_BYTE, LOAD_WORD, Instruction, accept_if, attach
from farmd.model.network.rules import PROTOCOL_NUMBER, ClientConnection, Protocol

DNS_PORT = 53
SEQUENCE = 0x6661726D
"""Of every SYN; its upper half is the id of every DNS question. By it nftables knows the answers."""
PAYLOAD = b"farmd probe\n"
_QUESTION = struct.pack("!6H", SEQUENCE >> 16, 0, 1, 0, 0, 0) + b"\2id\6server\0" + struct.pack("!HH", 16, 3)
"""`id.server CH TXT` (RFC 4892), without recursion. Any answer counts, also a refusal."""
_SYN, _RST = 0x02, 0x04
_ETHERTYPE = {4: 0x0800, 6: 0x86DD}
_HEADER_BYTES = {4: 20, 6: 40}
_ICMP = {4: 1, 6: 58}
_UNREACHABLE = {4: 3, 6: 1}
_ICMP_BYTES = 8
_ENOUGH_BYTES = 128
_AT_ONCE = 256


class Outcome(StrEnum):
    """What a client would have found."""

    ANSWERED = "answered"
    SILENT = "silent"
    REFUSED = "refused"
    WRONG_SOURCE = "wrong-source"
    """The answer came from another address than the VIP, so a client drops it."""
    RESET = "reset"
    """Refused by TCP itself: the SYN has come through, and nothing listens."""

    @property
    def for_client(self) -> Outcome:
        """The outcome as a client sees it: a reset counts as refused, since it does not matter who refuses."""
        return Outcome.REFUSED if self is Outcome.RESET else self


@dataclass(frozen=True, slots=True)
class ClientProbe:
    """One question to one service. Probes that run together have different client ports."""

    protocol: Protocol
    ends: ClientConnection

    @property
    def is_answerable(self) -> bool:
        """Whether a healthy service answers this probe, which is so for TCP and DNS."""
        return self.protocol is Protocol.TCP or self.ends.vip_port == DNS_PORT

    def question(self) -> bytes:
        """Return the probe's IP packet: a TCP SYN, a DNS query, or another UDP datagram."""
        if self.protocol is Protocol.TCP:
            return self._segment(SEQUENCE, _SYN)
        payload, ends = _QUESTION if self.is_answerable else PAYLOAD, self.ends
        return self._packet(struct.pack("!4H", ends.client_port, ends.vip_port, 8 + len(payload), 0) + payload)

    def reset(self) -> bytes:
        """Return the IP packet with the TCP reset that ends the probe's half-open connection."""
        return self._segment(SEQUENCE + 1, _RST)

    def outcome(self, packet: bytes) -> Outcome | None:
        """Return the outcome that the received IP `packet` shows for this probe; None if it is about something else."""
        ends, version = self.ends, self.ends.vip.version
        source, to, protocol, rest = _parts(packet, version)
        if to != ends.client.packed:
            return None
        if protocol == _ICMP[version] and rest[:1] == bytes([_UNREACHABLE[version]]):
            quoted = _parts(rest[_ICMP_BYTES:], version)[3]
            return Outcome.REFUSED if quoted[:4] == struct.pack("!HH", ends.client_port, ends.vip_port) else None
        if protocol != PROTOCOL_NUMBER[self.protocol] or rest[:4] != struct.pack(
            "!HH", ends.vip_port, ends.client_port
        ):
            return None
        if self.protocol is Protocol.TCP and rest[8:12] != (SEQUENCE + 1).to_bytes(4):
            return None
        if source != ends.vip.packed:
            return Outcome.WRONG_SOURCE
        is_reset = self.protocol is Protocol.TCP and int.from_bytes(rest[13:14]) & _RST
        return Outcome.RESET if is_reset else Outcome.ANSWERED

    def _segment(self, sequence: int, flags: int) -> bytes:
        """Return an IP packet with the probe's TCP segment of these `flags` and `sequence` number.

        A SYN gets the option MSS: firewalls take one without it for an attack.
        """
        ports, option = (self.ends.client_port, self.ends.vip_port), struct.pack("!BBH", 2, 4, 1220) * (flags == _SYN)
        words = 5 + len(option) // 4
        return self._packet(struct.pack("!HHIIBBHHH", *ports, sequence, 0, words << 4, flags, 65535, 0, 0) + option)

    def _packet(self, message: bytes) -> bytes:
        return ip_packet(self.ends.client, self.ends.vip, PROTOCOL_NUMBER[self.protocol], message, flags=DONT_FRAGMENT)


async def ask(probes: Sequence[ClientProbe], interface: str, mac: bytes, within_s: float) -> list[Outcome]:
    """Send `probes`, all of one IP version, through `interface` to the node at `mac`, and return their outcomes.

    The outcomes are in the order of `probes`. One without an answer after `within_s` is SILENT.

    Raises OSError if this host cannot send them.
    """
    version = probes[0].ends.vip.version
    destination, outcomes = (interface, _ETHERTYPE[version], 0, 0, mac), dict[ClientProbe, Outcome]()
    # Open only for this moment: the socket's filter runs for every packet of the interface.
    wire = PacketSocket(has_header=False)

    def read() -> None:
        """Read the waiting packets, record the probes' outcomes, and reset each TCP probe that was answered."""
        with suppress(BlockingIOError):
            for _ in range(_AT_ONCE):
                packet = wire.recv(_ENOUGH_BYTES)
                for probe in probes:
                    if probe not in outcomes and (outcome := probe.outcome(packet)) is not None:
                        outcomes[probe] = outcome
                        if probe.protocol is Protocol.TCP and outcome is Outcome.ANSWERED:
                            wire.sendto(probe.reset(), destination)

    try:
        attach(wire, _answers_to(probes[0].ends))
        wire.bind(destination[:2])
        for probe in probes:
            wire.sendto(probe.question(), destination)
        with suppress(TimeoutError):
            async with asyncio.timeout(within_s):
                while len(outcomes) < len(probes):
                    await readable(wire)
                    read()
        read()  # The time may have passed while this process stood still.
    finally:
        await asyncio.to_thread(wire.close)  # That takes the kernel tens of milliseconds.
    return [outcomes.get(probe, Outcome.SILENT) for probe in probes]


def _answers_to(ends: ClientConnection) -> list[Instruction]:
    """Return a BPF program that accepts packets to the probes' ports, and ICMP errors that quote a probe.

    The client ports of all probes have the same first byte as that in `ends`.
    """
    version, first = ends.vip.version, ends.client_port >> 8
    size, protocol_at = _HEADER_BYTES[version], 9 if version == 4 else 6
    to_me = (LOAD_WORD, size - 4, int.from_bytes(ends.client.packed[-4:]))
    error = [to_me, (LOAD_BYTE, protocol_at, _ICMP[version]), (LOAD_BYTE, 2 * size + _ICMP_BYTES, first)]
    return [*accept_if([to_me, (LOAD_BYTE, size + 2, first)]), *accept_if(error)]


def _parts(packet: bytes, version: int) -> tuple[bytes, bytes, int, bytes]:
    """Split an IP `packet` without options into source, destination, protocol and payload.

    A short packet gives short parts.
    """
    if version == 4:
        return packet[12:16], packet[16:20], int.from_bytes(packet[9:10]), packet[20:]
    return packet[8:24], packet[24:40], int.from_bytes(packet[6:7]), packet[40:]
