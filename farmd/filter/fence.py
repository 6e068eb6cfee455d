# SPDX-License-Identifier: Apache-2.0
"""The fence of groups that belong to one node (`ebpf/fence.h`): attaches it, and lists the clients to wake.

The fence is attached also on nodes that have no such group now. It then lets everything pass after two loads.
"""

from __future__ import annotations

import struct
from collections.abc import Collection
from ipaddress import IPv4Address, IPv6Address

from farmd.filter._libbpf import lib
from farmd.filter.kernel import Map, Program, kernel_error
from farmd.model.rules import Address, ClientConnection, Protocol, RuleBook

_SLOT = struct.Struct("=Q16s16sHHI")
"""struct farm_connection."""
_PORTS = struct.Struct("!HH")
_OPEN = 44
"""Where `is_open` begins."""


def put(program: Program, ifindex: int) -> None:
    """Let `program` filter what leaves an interface, in place of an earlier fence. Raises KernelError."""
    lib.farm_log_start()
    if (error := lib.farm_fence_attach(program.fd, ifindex)) < 0:
        raise kernel_error(f"interface {ifindex}", error, "the filter for outgoing packets cannot be attached")


def take_away(ifindex: int) -> None:
    """Detach the fence. No error if there is none, or no such interface."""
    lib.farm_log_start()
    lib.farm_fence_detach(ifindex)


def name_applications(table: Map, cgroups: Collection[int]) -> None:
    """Set the control groups, by id, from which (and from below which) nothing leaves without a lease."""
    room = int(lib.FARM_FENCED_CGROUPS)
    ids = sorted(cgroups)[:room]
    with table.memory() as memory:
        struct.pack_into(f"={room}Q", memory, 0, *ids, *[0] * (room - len(ids)))


def take_connections(table: Map, rules: RuleBook) -> list[ClientConnection]:
    """The open connections with services of these rules; the table forgets them."""
    found = []
    with table.memory() as memory:
        for at in range(0, len(memory) - _SLOT.size + 1, _SLOT.size):
            if memory[at + _OPEN : at + _SLOT.size] == bytes(_SLOT.size - _OPEN):
                continue
            _, client, vip, client_port, vip_port, _ = _SLOT.unpack_from(memory, at)
            ports = _PORTS.unpack(struct.pack("=HH", client_port, vip_port))
            if rules.find(address := _address(vip), Protocol.TCP, ports[1]) is not None:
                memory[at + _OPEN : at + _SLOT.size] = bytes(_SLOT.size - _OPEN)
                found.append(ClientConnection(_address(client), ports[0], address, ports[1]))
    return found


def _address(raw: bytes) -> Address:
    whole = IPv6Address(raw)
    return IPv4Address(raw[12:]) if whole.ipv4_mapped else whole
