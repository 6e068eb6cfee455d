# SPDX-License-Identifier: Apache-2.0
"""Writes the filter's lists of blocked and exempt networks (`ebpf/blocks.h`). All of it raises KernelError."""

from __future__ import annotations

from collections.abc import Collection, Set
from pathlib import Path

from farmd.cluster.filter._libbpf import ffi, lib
from farmd.cluster.filter.kernel import Map, kernel_error, open_pin
from farmd.cluster.filter.waiting import newest_pin_dir
from farmd.model.network.networks import NETWORK_BYTES, PackedNetwork, split_networks
from farmd.model.refusals import MAX_BLOCKED


def replace_list(table: Map, number: int, networks: Set[PackedNetwork]) -> None:
    """Make list `number` in the map `table` hold exactly `networks`. Those that stay are never missing meanwhile."""
    room = len(networks) + 1
    while True:
        buffer = ffi.new("char[]", room * NETWORK_BYTES)
        if (count := lib.farm_list_read(table.fd, number, buffer, room)) <= room:
            break
        room = count
    present = set(split_networks(ffi.buffer(buffer, count * NETWORK_BYTES)[:]))
    change_list(table, number, networks - present, present - networks)


def change_list(
    table: Map, number: int, added: Collection[PackedNetwork], removed: Collection[PackedNetwork] = ()
) -> None:
    """Add the networks `added` to list `number` in the map `table`, and delete the networks `removed`.

    Adding comes first, unless so many are removed that the map may lack the room for both.
    """
    steps = [(added, True), (removed, False)]
    if len(removed) > lib.FARM_BLOCKED_HOSTS - MAX_BLOCKED:  # The hash of hosts may lack the room for both.
        steps.reverse()
    for networks, adds in steps:
        if (error := lib.farm_list_change(table.fd, number, b"".join(networks), len(networks), adds)) < 0:
            raise kernel_error("BPF map", error, "a list of networks cannot be written")


class KernelBlocks:
    """Keeps the filter's blocked networks equal to a set."""

    def __init__(self, pin_dir: Path) -> None:
        self._pin_dir = pin_dir
        self._is_equal = False
        self._nodes: Set[PackedNetwork] = set()
        self._stale_hints = 0

    def follow(self, blocked: Set[PackedNetwork], changed: Set[PackedNetwork], nodes: Set[PackedNetwork]) -> None:
        """Make the filter's block list equal to the networks `blocked`.

        `changed` are the networks that were added or removed since the previous call. Only those are written, except at
        the first call and after a failure. `nodes` are the cluster's own addresses, which are never refused.
        """
        was_equal = self._is_equal
        if was_equal and not changed and nodes == self._nodes:
            return
        self._is_equal = False
        pins = newest_pin_dir(self._pin_dir)
        with open_pin(Map, pins / "exempt") as table:
            replace_list(table, lib.FARM_LIST_NODES, nodes)
        self._nodes = nodes
        removed = changed - blocked
        added = changed - removed if removed else changed
        listed = added if was_equal else blocked
        for name, part, gone in zip(
            ("hosts", "blocked"), _split_hosts_and_networks(listed), _split_hosts_and_networks(removed), strict=True
        ):
            with open_pin(Map, pins / name) as table:
                if was_equal:
                    change_list(table, lib.FARM_LIST_BLOCKED, part, gone)
                else:
                    replace_list(table, lib.FARM_LIST_BLOCKED, part)
        with open_pin(Map, pins / "hints") as hints, hints.memory() as memory:
            # Networks share hints, so none can be cleared by itself. A stale one only costs time.
            self._stale_hints += len(removed)
            new = ffi.new("struct farm_hints *")
            if was_equal and self._stale_hints < len(blocked) / 4:
                ffi.memmove(new, memory, len(memory))
            else:
                added = blocked
                self._stale_hints = 0
            lib.farm_hints_add(new, b"".join(added), len(added))
            memory[:] = ffi.buffer(new)
        self._is_equal = True


def _split_hosts_and_networks(networks: Set[PackedNetwork]) -> tuple[Set[PackedNetwork], Set[PackedNetwork]]:
    wide = {network for network in networks if network[-1] < 128}
    return networks - wide if wide else networks, wide
