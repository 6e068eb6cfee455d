# SPDX-License-Identifier: Apache-2.0
"""Tells when this node's link is full: it loses the heartbeats of all peers while much comes in.

The queue that overflows is in the switch, so no counter here shows it. And a virtual card does not know its speed.
"""

from __future__ import annotations

import asyncio
from pathlib import Path

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.links import LINK_FULL
from farmd.base.findings.finding import Finding
from farmd.config.farm.values import FarmConfig
from farmd.daemon.runtime.controller import Controller, EmitEvent, StepResult
from farmd.daemon.runtime.engine import EngineSupervisor

_LEAST_MBIT = 5
"""Less fills no link, and may be the heartbeats themselves."""
_SHOWN_S = 10.0
"""TCP backs off after a loss, so losses come and go."""


class LinkLoad(Controller):
    """Measures the incoming traffic of a serving node, and warns when its link is full."""

    name = "link"
    every_s = 2.0
    tolerates = (FarmError, OSError)

    def __init__(self, config: FarmConfig, engine: EngineSupervisor, emit: EmitEvent) -> None:
        super().__init__(emit)
        self._config = config
        self._engine = engine
        self._received: dict[str, int] = {}
        self._read_s = 0.0
        self._findings: list[Finding] = []
        self._found_s = 0.0

    def is_full(self) -> bool:
        """Return whether the link was full lately. A probe without an answer then says nothing about its port."""
        return bool(self._findings)

    async def step(self) -> StepResult:
        """Measure the traffic since the last step, and warn if it is high while heartbeats are lost."""
        now_s = asyncio.get_running_loop().time()
        if now_s - self._found_s > _SHOWN_S:
            self._findings = []
        mbit, interface = self._busiest_interface(now_s)
        if mbit >= _LEAST_MBIT and (report := await self._engine.report()).is_losing:
            percent = round(100 * min(report.losses))
            self._findings = [LINK_FULL(node=self._config.me.name, interface=interface, mbit=mbit, percent=percent)]
            self._found_s = now_s
        return StepResult(self._findings)

    def _busiest_interface(self, now_s: float) -> tuple[int, str]:
        """Return the highest receive rate of a client interface since the last call, in Mbit/s, and that interface.

        The first call returns (0, "").
        """
        received = received_bytes()
        busiest = (0, "")
        for name in received.keys() & self._received.keys() & set(self._config.interfaces):
            bits = 8 * (received[name] - self._received[name])
            busiest = max(busiest, (round(bits / 1e6 / (now_s - self._read_s)), name))
        self._received, self._read_s = received, now_s
        return busiest


def received_bytes() -> dict[str, int]:
    """Return the bytes received so far by each interface of this network namespace. Raises OSError."""
    received = {}
    for line in Path("/proc/self/net/dev").read_text(errors="replace").splitlines()[2:]:
        name, _, counters = line.partition(":")
        received[name.strip()] = int(counters.split()[0])
    return received
