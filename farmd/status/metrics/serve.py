# SPDX-License-Identifier: Apache-2.0
"""The exporter inside the daemon."""

from __future__ import annotations

from farmd.client import Client
from farmd.config.farm.values import FarmConfig
from farmd.status.metrics.exporter import registry_of
from farmd.status.metrics.families import ExporterFacts
from farmd.status.metrics.server import MetricsServer

_PATIENCE_S = 2.0
"""A scrape that falls into a reload holds this daemon up for this long."""


async def serve(config: FarmConfig) -> MetricsServer | None:
    """Start serving /metrics as `[metrics]` says, and return the server; None if the section is missing.

    The exporter reads this daemon's own API, as any exporter does.

    Raises:
        KernelError: the address cannot be listened on.
    """
    if config.metrics is None:
        return None
    facts = ExporterFacts(config.farm, config.me.name, config.me.role)
    registry = registry_of(Client(config.api_socket, timeout_s=_PATIENCE_S), facts, config.state_dir)
    server = MetricsServer(registry, config.metrics.address, config.metrics.port)
    await server.start()
    return server
