# SPDX-License-Identifier: Apache-2.0
"""Keeps the settings of the nginx instances for sites' static files, and keeps the package's own nginx off port 80."""

from __future__ import annotations

import asyncio

from farmd.base.errors import FarmError
from farmd.config.farm.values import FarmConfig
from farmd.config.module.proxying import STATIC_UNIT_PREFIX
from farmd.daemon.runtime.controller import Controller, EmitEvent, StepResult
from farmd.host import systemd
from farmd.model.cluster.nodes import Role
from farmd.modules.proxy import static
from farmd.modules.proxy.stock_nginx import NGINX_UNIT, is_stock_nginx

_STOCK_PORT = 80
_STOP_S = 30.0


class StaticServers(Controller):
    """Takes one step for each configuration. Each nginx is a service of its site's module, which supervises it."""

    name = "static_servers"
    tolerates = (FarmError, OSError)

    def __init__(self, config: FarmConfig, emit: EmitEvent) -> None:
        super().__init__(emit)
        self._config = config
        modules = config.modules if config.me.role is Role.NODE else ()
        self._sites = {module.name: module for module in modules if module.site and module.site.static}
        self._needing_port = {
            module.name for module in modules for rule in module.rules if module.proxy and _STOCK_PORT in rule.ports
        }
        """The proxies that cannot start beside the package's nginx."""
        self._lock = asyncio.Lock()

    async def step(self) -> StepResult:
        """Write each nginx's settings, and reload those whose settings have changed."""
        for module in self._sites:
            await self._write_settings(module)
        if self._sites:  # nginx may have been installed after the proxy's start. It would be first at the next boot.
            await self._disable_stock_nginx()
        return StepResult()

    async def before_start(self, module: str) -> None:
        """Prepare the start of `module`, if it has static files or is a proxy. Raises FarmError and OSError."""
        if module in self._sites:
            await self._write_settings(module)
        if module in self._needing_port:
            await self._disable_stock_nginx()

    async def _write_settings(self, module: str) -> None:
        """Write the settings of the nginx of `module`, and reload that gracefully if they replace other ones."""
        async with self._lock:
            if await asyncio.to_thread(static.write_settings, self._config, self._sites[module]):
                await systemd.begin_reload([STATIC_UNIT_PREFIX + module])

    async def _disable_stock_nginx(self) -> None:
        """Stop and disable the unit nginx, if it serves only its package's welcome page at a port of a proxy."""
        if not (self._needing_port and systemd.present()):
            return
        async with self._lock:
            states = (await systemd.properties(NGINX_UNIT, "ActiveState", "UnitFileState")).split()
            if {"active", "enabled"}.isdisjoint(states) or not await asyncio.to_thread(is_stock_nginx, self._config):
                return
            await systemd.set_enabled([NGINX_UNIT], is_enabled=False)
            await systemd.stop(NGINX_UNIT, _STOP_S)
        text = "the unit nginx is disabled: it served only its welcome page, and the proxy needs port 80"
        self._emit("proxy.nginx-disabled", text)
