# SPDX-License-Identifier: Apache-2.0
"""Asks hosts on one link whether they are there, by ARP or Neighbour Discovery.

Their kernels answer, so neither a firewall for IP nor a program that is busy makes a host look absent. Answers wait in
the socket until they are read, so a pause of this process loses none.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from ipaddress import IPv4Address, IPv4Interface, IPv6Address, IPv6Interface

from farmd.base.net.packet_socket import queued
from farmd.host.frames import neighbour
from farmd.host.frames.packet_filter import LOAD_BYTE, LOAD_HALF, Instruction, accept_if, attach, open_capture
from farmd.model.network.interfaces import InterfaceFacts
from farmd.model.network.rules import Address

_ETHERTYPE = {4: neighbour.ETH_P_ARP, 6: neighbour.ETH_P_IPV6}
_ICMPV6 = (LOAD_BYTE, 20, 58)
_ANSWER = {4: [(LOAD_HALF, 20, 2)], 6: [_ICMPV6, (LOAD_BYTE, 54, 136)]}
_QUESTION = {4: [(LOAD_HALF, 20, 1)], 6: [_ICMPV6, (LOAD_BYTE, 54, 135)]}
_ARP_SENDER = slice(28, 32)
_AT_ONCE = 512


class LinkProbe:
    """One socket on one interface. It speaks the IP version of `own`."""

    def __init__(self, link: InterfaceFacts, own: IPv4Interface | IPv6Interface) -> None:
        """Open a packet socket on `link`, to ask from this node's address `own`. Raises KernelError."""
        self.own = own
        self._link = link
        self._overhears = False
        self._macs: dict[Address, bytes] = {}
        """Of the hosts that have answered the last question. Only others are asked by broadcast."""
        self._wire = open_capture(link.name, _ETHERTYPE[own.version], list(self._program()))

    def close(self) -> None:
        """Close the packet socket."""
        self._wire.close()

    def ask(self, hosts: Iterable[Address], *, overhears: bool) -> None:
        """Send each of `hosts` one ARP request or Neighbour Solicitation. Raises OSError.

        With `overhears`, other hosts' requests are received, too.
        """
        if overhears != self._overhears:
            self._overhears = overhears
            attach(self._wire, list(self._program()))
        for host in hosts:
            if isinstance(host, IPv4Address):
                frame = neighbour.arp_request(self._link.mac, IPv4Address(self.own.ip), host)
            else:
                frame = neighbour.solicitation(self._link.mac, IPv6Address(self.own.ip), host)
            with suppress(OSError):  # The interface is down or full, so no answer comes.
                self._wire.send(self._macs.get(host, frame[:6]) + frame[6:])

    def read(self) -> tuple[dict[Address, bytes], list[Address]]:
        """Read the waiting frames, and return the hosts that have answered this node and the hosts overheard.

        The first part maps each answering host to its MAC, at which the next `ask` reaches it without a broadcast. The
        second lists the senders of all other frames, such as requests.
        """
        self._macs = {}
        overheard = []
        for frame in queued(self._wire, _AT_ONCE):
            host: Address
            if self.own.version == 4:
                host = IPv4Address(int.from_bytes(frame[_ARP_SENDER]))
                is_answer = neighbour.is_arp_reply(frame, host)
            elif sender := neighbour.discovered(frame):
                host = sender[0]
                is_answer = neighbour.is_advertisement(frame, host)
            else:
                continue
            if is_answer and frame[:6] == self._link.mac:
                self._macs[host] = frame[6:12]
            else:
                overheard.append(host)
        return self._macs, overheard

    def _program(self) -> Iterator[Instruction]:
        """Yield the socket's BPF program, which accepts answers, and while overhearing also requests."""
        yield from accept_if(_ANSWER[self.own.version])
        if self._overhears:
            yield from accept_if(_QUESTION[self.own.version])
