# SPDX-License-Identifier: Apache-2.0
"""Opens the ports for health URLs and metrics, if farm.toml asks for them."""

from __future__ import annotations

from typing import TYPE_CHECKING

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.network import (
    HEALTH_URLS_UNAVAILABLE,
    HEALTH_URLS_UNAVAILABLE_TO_BALANCER,
    METRICS_UNAVAILABLE,
)
from farmd.base.findings.finding import parts_of
from farmd.config.farm.values import Delivery, FarmConfig
from farmd.daemon.api.health_server import HealthChecks, HealthServer, drop_inherited
from farmd.daemon.runtime.context import Ending
from farmd.daemon.runtime.controller import UNTIL_WOKEN, Controller, EmitEvent, StepResult

if TYPE_CHECKING:
    from farmd.status.metrics.server import MetricsServer


class MonitoringPorts(Controller):
    """Opens the ports for health URLs and metrics, retrying until it succeeds. The node serves clients meanwhile."""

    name = "monitoring_ports"
    every_s = 2.0

    def __init__(self, config: FarmConfig, checks: HealthChecks, emit: EmitEvent) -> None:
        super().__init__(emit)
        self._config, self._checks = config, checks
        self._health: HealthServer | None = None
        self._metrics: MetricsServer | None = None
        self._has_ended = False

    async def step(self) -> StepResult:
        """Open the ports for health URLs and metrics that are not open yet, and report those that cannot be opened."""
        if self._has_ended:
            return StepResult(again_s=UNTIL_WOKEN)
        is_vital = self._config.delivery is Delivery.EXTERNAL
        health = HEALTH_URLS_UNAVAILABLE_TO_BALANCER if is_vital else HEALTH_URLS_UNAVAILABLE
        findings = []
        for kind, serve in ((health, self._serve_health), (METRICS_UNAVAILABLE, self._serve_metrics)):
            try:
                await serve()
            except FarmError as error:
                findings.append(kind(**parts_of(error)))
        return StepResult(findings, again_s=None if findings else UNTIL_WOKEN)

    async def end(self, ending: Ending) -> None:
        """Close the ports for health URLs and metrics for good, because the daemon ends.

        If `ending` is a reload, the listening socket of the health URLs is passed to the restarted daemon.
        """
        self._has_ended = True
        if self._health is not None:
            await self._health.close(hands_over=ending is Ending.RELOAD)
        if self._metrics is not None:
            await self._metrics.stop()

    async def _serve_metrics(self) -> None:
        """Start the metrics server if farm.toml asks for one and it is not running yet."""
        if self._config.metrics is not None and self._metrics is None:
            from farmd.status.metrics.serve import serve  # Slow to import, and only some farms want metrics.

            self._metrics = await serve(self._config)

    async def _serve_health(self) -> None:
        """Start the server of the health URLs if it is not running yet.

        If farm.toml asks for none, close the socket that was inherited from before a restart.
        """
        if self._config.health is None:
            drop_inherited()
        elif self._health is None:
            server = HealthServer(self._checks, self._config.health)
            await server.start()
            self._health = server
