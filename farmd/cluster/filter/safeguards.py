# SPDX-License-Identifier: Apache-2.0
"""Tests filter and fence with frames from `farmd.cluster.filter.proof`, and reattaches whichever fails.

A traffic shaper deletes or replaces the fence's qdisc. Another filter there ends a packet's way before the fence. A
driver hides frames from XDP. None of these raises an error.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress

from farmd.base.errors import KernelError
from farmd.base.findings.catalogue.interfaces import FENCE_BLOCKED, FILTER_BYPASSED
from farmd.base.findings.finding import Finding
from farmd.cluster.filter import fence, waiting
from farmd.cluster.filter.control import Filter
from farmd.cluster.filter.kernel import Program, open_pin
from farmd.cluster.filter.proof import Proofs
from farmd.cluster.filter.routes import peer_macs
from farmd.config.farm.values import AttachMode, FarmConfig
from farmd.model.network.interfaces import InterfaceFacts

_DOUBTS = 2
"""Rounds with only unstamped frames before a filter is attached anew. One may have come just before the filter did."""


class SafeguardCheck:
    """Tests and repairs this node's filter and fence. Only one thread at a time may use this and the filter."""

    def __init__(self, filter_: Filter | None) -> None:
        """Prepare to test `filter_`. It is None behind a load balancer, where only a database's node has a fence."""
        self._filter = filter_
        self._proofs: Proofs | None = None
        self._unstamped = Counter[str]()
        self.findings: tuple[Finding, ...] = ()
        """The failures that a repair did not mend. Other nodes should take this node's clients meanwhile."""

    def check_and_repair(self, config: FarmConfig, interfaces: Sequence[InterfaceFacts]) -> list[str]:
        """Test fence and filter with one round of frames, reattach what fails, and return a line for each repair.

        Updates `findings`. Raises KernelError, OSError.
        """
        if waiting.newest_pin_dir(config.pin_dir) != config.pin_dir or not (config.pin_dir / "fence").exists():
            self.close()  # What is attached may be another filter, or none.
            return []
        proofs = self._proofs = self._proofs or Proofs()
        macs = {facts.name: facts.mac for facts in interfaces}
        repairs, blocked = [], []
        for ifindex, name in fence.interfaces_needing_fence(config.pin_dir).items():
            mac = macs.get(name, bytes(6))
            if proofs.bypasses_fence(name, mac):
                if any(not proofs.bypasses_fence(name, mac) for _ in _fence_repairs(config, ifindex)):
                    repairs.append(f"{name} had lost its fence")
                elif config.has_database:
                    blocked.append(name)
        if self._filter is not None:
            repairs += self._check_filter(self._filter, proofs, config, interfaces)
        me, bypassed = config.me.name, [name for name in macs if self._unstamped[name] > _DOUBTS]
        self.findings = (
            *(FENCE_BLOCKED(me=me, interface=name) for name in blocked),
            *(FILTER_BYPASSED(me=me, interface=name) for name in bypassed),
        )
        return repairs

    def close(self) -> None:
        """Close the test sockets. The next `check_and_repair` opens them again."""
        if self._proofs is not None:
            self._proofs.close()
            self._proofs = None

    def _check_filter(
        self, filter_: Filter, proofs: Proofs, config: FarmConfig, interfaces: Sequence[InterfaceFacts]
    ) -> Iterator[str]:
        """Test the filter on each interface, reattach it where frames pass unseen, and yield a line for each repair."""
        filter_.apply_deferred_modes(config, interfaces)
        modes = {attachment.ifindex: attachment.mode for attachment in filter_.attachments}
        attached = [facts for facts in interfaces if facts.ifindex in modes]
        peers = peer_macs(config) if config.shared_mac is None else {config.shared_mac}
        for interface in attached:
            if modes[interface.ifindex] is not AttachMode.NATIVE:
                proofs.ask_own_filter(interface.name, interface.mac)
            proofs.ask_peers_filters(interface.name, interface.mac, peers)
        heard = proofs.read_stamps()
        for interface in (facts for facts in attached if facts.name in heard):
            self._unstamped[interface.name] = 0 if heard[interface.name] else self._unstamped[interface.name] + 1
            if self._unstamped[interface.name] == _DOUBTS:
                mode = filter_.attach_again(config, interface)
                yield f"frames passed the filter on {interface.name} unseen, and it is attached again in {mode} mode"


def _fence_repairs(config: FarmConfig, ifindex: int) -> Iterator[None]:
    """Try two repairs of the fence on the interface `ifindex`, and yield after each, so that the caller can test it.

    The first attaches the fence in the usual place, the second before all other programs. Errors are ignored.
    """
    for put in (fence.attach_fence, fence.attach_fence_first):
        with suppress(KernelError), open_pin(Program, config.pin_dir / "fence") as program:
            put(program, ifindex, config.pin_dir)
        yield
