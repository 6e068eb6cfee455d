# SPDX-License-Identifier: Apache-2.0
"""Tests filter and fence by `farmd.filter.proof`, and puts back the one that fails.

A traffic shaper deletes or replaces the fence's qdisc. Another filter there ends a packet's way before the fence. A
driver hides frames from XDP. None of these raises an error.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress

from farmd.base.errors import KernelError
from farmd.config.farm.values import AttachMode, FarmConfig
from farmd.filter import fence, waiting
from farmd.filter.control import Filter
from farmd.filter.kernel import Program, open_pin
from farmd.filter.proof import Proofs
from farmd.filter.routes import peer_macs
from farmd.findings.catalogue.interfaces import FENCE_BLOCKED, FILTER_BYPASSED
from farmd.findings.finding import Finding
from farmd.model.interfaces import InterfaceFacts

_DOUBTS = 2
"""Rounds with only unstamped frames before a filter is attached anew. One may have come just before the filter did."""


class SafeguardCheck:
    """Filter and fence of this node. Only one thread at a time may use this and the filter."""

    def __init__(self, filter_: Filter | None) -> None:
        """Behind a load balancer there is no filter, and a fence only on a node with a database."""
        self._filter = filter_
        self._proofs: Proofs | None = None
        self._unstamped = Counter[str]()
        self.findings: tuple[Finding, ...] = ()
        """What fails in spite of a repair. Other nodes should take this node's clients meanwhile."""

    def prove(self, config: FarmConfig, interfaces: Sequence[InterfaceFacts]) -> list[str]:
        """One round of frames. Returns what was repaired. Raises KernelError, OSError."""
        if waiting.newest(config.pin_dir) != config.pin_dir or not (config.pin_dir / "fence").exists():
            self.close()  # What is attached may be of release 80bd2e1d, which knows no proofs.
            return []
        proofs = self._proofs = self._proofs or Proofs()
        macs = {one.name: one.mac for one in interfaces}
        repairs, blocked = [], []
        for ifindex, name in fence.wanted(config.pin_dir).items():
            mac = macs.get(name, bytes(6))
            if proofs.passes_fence(name, mac):
                if any(not proofs.passes_fence(name, mac) for _ in _fence_repairs(config, ifindex)):
                    repairs.append(f"{name} had lost its fence")
                elif config.has_database:
                    blocked.append(name)
        if self._filter is not None:
            repairs += self._prove_filter(self._filter, proofs, config, interfaces)
        me, bypassed = config.me.name, [name for name in macs if self._unstamped[name] > _DOUBTS]
        self.findings = (
            *(FENCE_BLOCKED(me=me, interface=name) for name in blocked),
            *(FILTER_BYPASSED(me=me, interface=name) for name in bypassed),
        )
        return repairs

    def close(self) -> None:
        """Give the sockets back, until the next `prove`."""
        if self._proofs is not None:
            self._proofs.close()
            self._proofs = None

    def _prove_filter(
        self, filter_: Filter, proofs: Proofs, config: FarmConfig, interfaces: Sequence[InterfaceFacts]
    ) -> Iterator[str]:
        filter_.settle(config, interfaces)
        modes = {one.ifindex: one.mode for one in filter_.attachments}
        attached = [one for one in interfaces if one.ifindex in modes]
        peers = peer_macs(config) if config.shared_mac is None else {config.shared_mac}
        for one in attached:
            if modes[one.ifindex] is not AttachMode.NATIVE:
                proofs.ask_own_filter(one.name, one.mac)
            proofs.ask_peers_filters(one.name, one.mac, peers)
        heard = proofs.heard()
        for one in (one for one in attached if one.name in heard):
            self._unstamped[one.name] = 0 if heard[one.name] else self._unstamped[one.name] + 1
            if self._unstamped[one.name] == _DOUBTS:
                mode = filter_.attach_again(config, one)
                yield f"frames passed the filter on {one.name} unseen, and it is attached again in {mode} mode"


def _fence_repairs(config: FarmConfig, ifindex: int) -> Iterator[None]:
    """Each step puts the fence back in another place: first the usual one, then before all other programs."""
    for put in (fence.put, fence.put_first):
        with suppress(KernelError), open_pin(Program, config.pin_dir / "fence") as program:
            put(program, ifindex, config.pin_dir)
        yield
