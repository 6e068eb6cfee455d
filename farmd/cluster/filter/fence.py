# SPDX-License-Identifier: Apache-2.0
"""Attaches the fence (`ebpf/fence.h`) for groups that belong to one node, and lists the clients to wake.

A node with a filter has the fence also while it has no such group. The same program turns around the frames of
guests on a macvlan (`ebpf/guests.h`). On lo it is attached only while the farm has such a group, because other
programs send much through lo.
"""

from __future__ import annotations

import errno
import os
import socket
import struct
from array import array
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import compress
from pathlib import Path

from farmd.base import programs
from farmd.cluster.filter._libbpf import ffi, lib
from farmd.cluster.filter.kernel import FilterLink, Map, Program, end_link, kernel_error, linked_program, open_pin
from farmd.model.network.rules import ClientConnection, Protocol, RuleBook, unmapped

_SLOT = struct.Struct("!8x16s16sHH4x")
"""The addresses and ports of a struct farm_connection."""
_OPEN = 44
"""The offset of `is_open` in a struct farm_connection."""
LOOPBACK = 1
"""The index of lo in every network namespace."""
_INTERFACE = 1 << 63
"""Marks an interface's index among the ids of control groups: FENCED_INTERFACE in `ebpf/fence.h`."""
_MARK = "fenced-"
"""Dangling symbolic links among the pins name the interfaces that have the fence and no filter."""
TIE = f"{_MARK}0"
"""The name of the pin that keeps the tc filter going (`ebpf/tie.h`)."""
_QDISC = "qdisc-"
"""The prefix of the dangling symbolic links that name the interfaces on which farmd has made the qdisc `clsact`."""
_NOT_ATTACHED = "the filter for outgoing packets cannot be attached"


@dataclass(frozen=True, slots=True)
class LocalPrograms:
    """The control groups, by id, that the fence must know to recognize this server's programs."""

    applications: frozenset[int] = frozenset()
    """From these control groups, and from below them, nothing leaves the server without a lease."""
    daemon: int = 0
    """farmd's own control group. 0: it is not known, so no client on this server is fenced."""
    checks: Mapping[int, int] = field(default_factory=dict)
    """By group, the control group of the scripts that check its application."""
    starting: frozenset[int] = frozenset()
    """Groups whose application cannot have buckets yet. Clients on this server reach it under the lease alone."""
    interfaces: frozenset[int] = frozenset()
    """By index. What comes in through these is not passed on without a lease: it has no socket on this server."""


def attach_fence(program: Program, ifindex: int, pin_dir: Path) -> None:
    """Attach the fence `program` to an interface's egress, replacing an earlier fence. Raises KernelError.

    Before Linux 6.6 the qdisc `ingress` leaves no place for the fence. That is no error here:
    `interfaces_missing_fence` reports it.
    """
    if linked_program(_tcx_pin(ifindex, pin_dir), ifindex):
        with FilterLink.get(_tcx_pin(ifindex, pin_dir)) as link:
            link.update(program)
        return
    lib.farm_log_start()
    made_qdisc = ffi.new("int *")
    in_qdisc = lib.farm_fence_attach(program.fd, ifindex, made_qdisc)
    if made_qdisc[0]:
        record_own_qdisc(ifindex, pin_dir)
    if in_qdisc < 0:
        raise kernel_error(f"interface {ifindex}", in_qdisc, _NOT_ATTACHED)
    if not in_qdisc:
        attach_fence_first(program, ifindex, pin_dir)


def record_own_qdisc(ifindex: int, pin_dir: Path) -> None:
    """Record in `pin_dir` that farmd has created this interface's qdisc, so that `detach_fence` removes it."""
    with suppress(FileExistsError):
        (pin_dir / f"{_QDISC}{ifindex}").symlink_to("clsact")


def attach_fence_first(program: Program, ifindex: int, pin_dir: Path) -> None:
    """Move the fence to tcx, before all other programs. Does nothing before Linux 6.6. Raises KernelError."""
    end_link(_tcx_pin(ifindex, pin_dir))
    lib.farm_log_start()
    if (fd := lib.farm_tcx_link_create(program.fd, ifindex, lib.TCX_EGRESS)) >= 0:
        with FilterLink(fd) as link:
            link.pin(_tcx_pin(ifindex, pin_dir))
        lib.farm_fence_detach(ifindex)
    elif -fd not in (errno.EINVAL, errno.EEXIST):  # The kernel has no tcx; the program is there already.
        raise kernel_error(f"interface {ifindex}", fd, _NOT_ATTACHED)


def detach_fence(ifindex: int, pin_dir: Path) -> None:
    """Detach the fence, and remove the qdisc that was made for it. No error if there is none, or no such interface."""
    end_link(_tcx_pin(ifindex, pin_dir))
    lib.farm_log_start()
    lib.farm_fence_detach(ifindex)
    if (marker := pin_dir / f"{_QDISC}{ifindex}").is_symlink():
        _remove_unused_qdisc(ifindex)
        marker.unlink()


def _remove_unused_qdisc(ifindex: int) -> None:
    """Delete an interface's `clsact` qdisc if it has no filters: it keeps a traffic shaper from adding `ingress`."""
    with suppress(OSError):  # The interface may be gone, or `tc` not installed.
        name = socket.if_indextoname(ifindex)
        if not any(_tc("filter", "show", "dev", name, side) for side in ("ingress", "egress")):
            _tc("qdisc", "del", "dev", name, "clsact")


def _tc(*words: str) -> str:
    return programs.run(["tc", *words], 10).checked().strip()


def _tcx_pin(ifindex: int, pin_dir: Path) -> Path:
    """Return the pin of the fence's tcx link. Without a pin, finding the program again needs CAP_SYS_ADMIN."""
    return pin_dir / f"tcx-{ifindex}"


def fence_only_ifindexes(pin_dir: Path) -> set[int]:
    """Return the indices of the interfaces that are marked to have the fence without a filter."""
    return _indices(pin_dir, _MARK) - {0}


def filtered_ifindexes(pin_dir: Path) -> set[int]:
    """Return the indices of the interfaces that have a filter, at XDP or tc, and so should have the fence too."""
    return _indices(pin_dir, "link-", "ingress-")


def _indices(pin_dir: Path, *prefixes: str) -> set[int]:
    names = os.listdir(pin_dir) if pin_dir.is_dir() else []
    return {int(name.split("-")[1]) for name in names if name.startswith(prefixes)}


def mark_fence_only(pin_dir: Path, ifindexes: Collection[int]) -> None:
    """Mark exactly `ifindexes` to have the fence without a filter, and detach it from those marked before."""
    before = fence_only_ifindexes(pin_dir)
    for ifindex in before.difference(ifindexes):
        detach_fence(ifindex, pin_dir)  # First: only the mark tells a later farmd of this interface.
        (pin_dir / f"{_MARK}{ifindex}").unlink()
    for ifindex in set(ifindexes) - before:
        (pin_dir / f"{_MARK}{ifindex}").symlink_to("no-filter")


def attach_to_marked(program: Program, pin_dir: Path) -> None:
    """Attach the fence `program` to each `fence_only_ifindexes` interface that still exists. Raises KernelError."""
    for ifindex in fence_only_ifindexes(pin_dir).intersection(index for index, _ in socket.if_nameindex()):
        attach_fence(program, ifindex, pin_dir)


def interfaces_needing_fence(pin_dir: Path) -> dict[int, str]:
    """Return the names, by index, of the existing interfaces that should have the fence."""
    ifindexes = fence_only_ifindexes(pin_dir) | filtered_ifindexes(pin_dir)
    return {index: name for index, name in socket.if_nameindex() if index in ifindexes}


def interfaces_missing_fence(pin_dir: Path) -> dict[int, str]:
    """Return the names, by index, of the interfaces that should have the fence at their egress but do not."""
    lib.farm_log_start()
    return {
        index: name
        for index, name in interfaces_needing_fence(pin_dir).items()
        if not (lib.farm_fence_acts(index) or linked_program(_tcx_pin(index, pin_dir), index))
    }


def write_local_programs(table: Map, programs: LocalPrograms) -> None:
    """Write the control groups in `programs` into the fence's map `table`, replacing what it held."""
    fenced = ffi.new("struct farm_fenced *", {"daemon": programs.daemon})
    interfaces = (_INTERFACE | index for index in programs.interfaces)
    fenced.cgroups = sorted([*programs.applications, *interfaces])[: len(fenced.cgroups)]
    for group, cgroup in programs.checks.items():
        fenced.checks[group] = cgroup
    for group in programs.starting:
        fenced.starts[group] = True
    with table.memory() as memory:
        memory[:] = bytes(ffi.buffer(fenced))


def take_connections(table: Map, rules: RuleBook, *, keep: bool = False) -> list[ClientConnection]:
    """Return the open connections of fenced groups in the filter's map `table` that match `rules`.

    They are deleted from the map, unless `keep` is set.
    """

    def has_rule(connection: ClientConnection) -> bool:
        return rules.find(connection.vip, Protocol.TCP, connection.vip_port) is not None

    return _take_matching(table, lib.FARM_FENCED_CONNECTION, has_rule, keep=keep)


def take_shared_connections(pin_dir: Path, is_wanted: Callable[[ClientConnection], bool]) -> list[ClientConnection]:
    """Remove and return the filter's recorded connections of unfenced groups for which `is_wanted` is true.

    Raises KernelError.
    """
    with open_pin(Map, pin_dir / "connections") as table:
        return _take_matching(table, lib.FARM_SHARED_CONNECTION, is_wanted, keep=False)


def _take_matching(
    table: Map, kind: int, is_wanted: Callable[[ClientConnection], bool], *, keep: bool
) -> list[ClientConnection]:
    """Return the connections of `kind` in `table` that `is_wanted` accepts, and clear their slots unless `keep`."""
    connections = []
    with table.memory() as memory:
        # A failover waits for this, and most slots are of no interest.
        kinds = array("I", memory[:])[_OPEN // 4 :: _SLOT.size // 4]
        for offset in compress(range(0, len(memory), _SLOT.size), map(kind.__eq__, kinds)):
            client, vip, client_port, vip_port = _SLOT.unpack_from(memory, offset)
            connection = ClientConnection(unmapped(client), client_port, unmapped(vip), vip_port)
            if is_wanted(connection):
                if not keep:
                    memory[offset : offset + _SLOT.size] = bytes(_SLOT.size)
                connections.append(connection)
    return connections
