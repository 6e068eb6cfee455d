# SPDX-License-Identifier: Apache-2.0
"""Tells the engine whether the gateway answers. In a farm of two without a tiebreaker, that decides who serves."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace

from farmd.base.clock import boot_ns
from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.members import GATEWAY_UNREACHABLE, GATEWAY_UNREACHABLE_ALONE
from farmd.cluster.engine.calls import SetGateway
from farmd.config.farm.values import FarmConfig
from farmd.daemon.membership.lockout import Lockout
from farmd.daemon.runtime.controller import Controller, ControllerStatus, StepResult
from farmd.daemon.runtime.engine import EngineSupervisor
from farmd.host.frames.gateway import gateway_answers
from farmd.model.network.interfaces import InterfaceFacts
from farmd.model.network.rules import Address

_EVERY_S = 0.2
_MISSES = 3
"""`status` names the gateway after this many questions in a row without an answer."""


class GatewayMonitor(Controller):
    """Probes the gateway in profile `available`, and tells the engine whether it answers."""

    name = "gateway"
    every_s = _EVERY_S
    tolerates = (FarmError, OSError)

    def __init__(
        self,
        gateway: Address,
        facts: Callable[[], InterfaceFacts],
        config: FarmConfig,
        engine: EngineSupervisor,
        lockout: Lockout,
    ) -> None:
        """Set up the probes of the router `gateway`, whose results go to `engine`.

        `facts` returns the interface towards the gateway, whose MAC address may change. `lockout` says whether this
        node may serve alone at all.
        """
        super().__init__()
        self._facts = facts
        self._config = replace(config, gateway=gateway)
        self._engine, self._lockout = engine, lockout
        self._gateway, self._interface, self._me = gateway, facts().name, config.me
        self._misses = 0

    def unreachable(self) -> str:
        """Return the gateway's name for a message if it has missed `_MISSES` probes in a row; else ""."""
        return f"the gateway {self._gateway}" if self._misses >= _MISSES else ""

    async def show(self) -> ControllerStatus:
        """Report a gateway that does not answer: as a warning, or as an error if this node serves
        nobody because of it.
        """
        if not self.unreachable():
            return ControllerStatus()
        kind = GATEWAY_UNREACHABLE_ALONE if await self._is_unserved() else GATEWAY_UNREACHABLE
        return ControllerStatus(findings=[kind(me=self._me.name, gateway=self._gateway, interface=self._interface)])

    async def _is_unserved(self) -> bool:
        """Return whether this node has neither a lease nor its peer, in a cluster that has served before."""
        with suppress(FarmError):
            report = await self._engine.report()
            return report.founded and report.is_cut_off(self._me.id)
        return False

    async def step(self) -> StepResult:
        """Probe the gateway, and tell the engine whether it answered.

        A node that must not serve alone, because it was removed or has just booted, sends no probe and reports no
        answer.
        """
        may_be_alone = await self._lockout.may_be_alone()
        asked_ns = boot_ns()
        answers = may_be_alone and await gateway_answers(self._config, self._facts(), _EVERY_S)
        self._misses = self._misses + 1 if may_be_alone and not answers else 0
        await self._engine.call(SetGateway(answers, asked_ns))
        return StepResult(again_s=_EVERY_S)
