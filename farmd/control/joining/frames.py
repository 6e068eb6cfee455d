# SPDX-License-Identifier: Apache-2.0
"""Tests whether the network brings a server the frames that the cluster's delivery needs, before clients depend on it.

With `flood` clients send to a MAC address that no server has. Many hypervisors drop such frames, and clients would wait
forever. `directed` needs only that servers reach each other at their own MAC addresses.
"""

from __future__ import annotations

import contextlib
import secrets
import socket
import struct
from collections.abc import Callable, Iterator
from ipaddress import IPv4Address

from farmd.base.findings.catalogue.founding import (
    FORWARDED_FRAMES_BLOCKED,
    NEW_SERVER_NOT_FLOODED,
    TEST_FRAMES_FORBIDDEN,
)
from farmd.base.net.packet_socket import PacketSocket, arriving
from farmd.config.farm.values import Delivery, FarmConfig
from farmd.control.joining.echo import repeating
from farmd.host.frames import neighbour
from farmd.host.frames.neighbour import ETH_P_FARM
from farmd.host.net import interfaces
from farmd.model.network.interfaces import InterfaceFacts
from farmd.model.network.rules import Address

_FRAME = struct.Struct("!6s6sH4s6s6x16s")
"""Destination, source, EtherType; question or answer; destination of the answer; unused; a nonce."""
_ASKS, _ANSWERS = b"fjq1", b"fjr1"
_SHORTEST, _LONGEST = 60, 2048
_BROADCAST = b"\xff" * 6
_TRIES, _TRY_S = 5, 0.2


@contextlib.contextmanager
def answering(address: Address) -> Iterator[None]:
    """Answer the cluster's test frames on the interface with `address`, while the block lasts. Raises KernelError."""
    (link,) = interfaces.facts([address])
    with _wire(link, ETH_P_FARM) as wire:

        def answer() -> None:
            """Receive one frame, and answer it if it is a test question."""
            with contextlib.suppress(OSError):
                _, _, _, kind, to, word = _FRAME.unpack_from(wire.recv(_LONGEST).ljust(_SHORTEST, b"\0"))
                if kind == _ASKS:
                    wire.send(_frame(to, link.mac, _ANSWERS, word))

        with repeating(answer):
            yield


def fitting(config: FarmConfig, *, may_change: bool) -> Delivery:
    """Test the network by frames to the joining server, and return a forwarding mode that works.

    That is the mode of `config` if it works. Otherwise it is `directed`, but only with `may_change`, which says that no
    third server depends on the present mode. Raises Refused if no allowed mode works. `external` is returned without a
    test.
    """
    if config.delivery is Delivery.EXTERNAL:
        return config.delivery
    (link,) = interfaces.facts(config.me.addresses[:1])
    if config.delivery is not Delivery.DIRECTED:
        if _is_answered(link, to=config.virtual_mac, answer_to=config.virtual_mac):
            return config.delivery
        if not may_change:
            raise NEW_SERVER_NOT_FLOODED.error()
    if _is_answered(link, answer_to=link.mac):
        return Delivery.DIRECTED
    raise FORWARDED_FRAMES_BLOCKED.error()


def _is_answered(link: InterfaceFacts, to: bytes = _BROADCAST, *, answer_to: bytes) -> bool:
    """Send a test frame on `link` to the MAC `to`, and return whether the joining server's answer arrives.

    The frame asks for the answer to be sent to the MAC `answer_to`.
    """
    word = secrets.token_bytes(16)
    question = _frame(to, link.mac, _ASKS, word, answer_to)
    with _wire(link, ETH_P_FARM) as wire:
        return _ask(wire, question, lambda frame: frame[:6] == answer_to and _ANSWERS in frame and word in frame)


def floods(address: Address, gateway: Address | None, virtual_mac: bytes) -> bool:
    """Return whether the switch floods frames for `virtual_mac` to the interface that has `address`.

    The test asks `gateway` for an ARP reply to that MAC. The result is also True if it cannot be made, as without a
    gateway.
    """
    return gateway is None or floods_to(interfaces.facts([address])[0], gateway, virtual_mac)


def floods_to(link: InterfaceFacts, asked: Address | None, virtual_mac: bytes) -> bool:
    """Return whether ARP replies of the neighbour `asked` to `virtual_mac` reach `link`; True if that cannot be tested.

    The test disturbs no cluster that serves.
    """
    if not isinstance(asked, IPv4Address):
        return True
    with _wire(link, neighbour.ETH_P_ARP) as wire:

        def is_answered(mac: bytes) -> bool:
            """Return whether the neighbour's ARP reply to `mac` arrives."""
            # Send from our own address: a switch that saw the virtual MAC as a source would stop flooding it.
            question = neighbour.arp_request(mac, None, asked, link.mac)
            return _ask(wire, question, lambda frame: frame[:6] == mac and neighbour.is_arp_reply(frame, asked))

        return is_answered(virtual_mac) or not is_answered(link.mac)


def _ask(wire: socket.socket, question: bytes, is_answer: Callable[[bytes], bool]) -> bool:
    """Send the frame `question` up to five times, and return whether a frame arrived for which `is_answer` is true."""
    for _ in range(_TRIES):
        wire.send(question)
        if any(map(is_answer, arriving(wire, _TRY_S))):
            return True
    return False


def _frame(to: bytes, sender: bytes, kind: bytes, word: bytes, answer_to: bytes = bytes(6)) -> bytes:
    """Build a test frame from the MAC `sender` to the MAC `to`, padded to Ethernet's minimum.

    `kind` is `_ASKS` or `_ANSWERS`, and `word` the nonce. A question names in `answer_to` the MAC to which the answer
    must go.
    """
    return _FRAME.pack(to, sender, ETH_P_FARM, kind, answer_to, word).ljust(_SHORTEST, b"\0")


@contextlib.contextmanager
def _wire(link: InterfaceFacts, kind: int) -> Iterator[socket.socket]:
    """Yield a packet socket on `link` for frames of the EtherType `kind`, whoever they are for. Raises KernelError."""
    try:
        with PacketSocket() as wire:
            wire.bind((link.name, kind))
            wire.settimeout(_TRY_S / 2)
            wire.also_receive(link.ifindex)
            yield wire
    except PermissionError as error:
        raise TEST_FRAMES_FORBIDDEN.error(interface=link.name) from error
