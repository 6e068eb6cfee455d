# SPDX-License-Identifier: Apache-2.0
"""Notices a server that has lost its farm.toml while it keeps a module's data."""

from __future__ import annotations

from farmd.base.findings.catalogue.modules import MODULE_WITHOUT_FARM
from farmd.config.farm.values import ServerConfig
from farmd.config.mirror.reader import MODULE_KEYS
from farmd.daemon.mirrors.manager import Mirrors
from farmd.daemon.runtime.controller import Controller, ControllerStatus


class OrphanedMirrors(Controller):
    """Reports the mirrors of modules on a server that is in no cluster. Runs only on such a server."""

    name = "lost_farm"

    def __init__(self, server: ServerConfig, mirrors: Mirrors) -> None:
        super().__init__()
        self._server, self._mirrors = server, mirrors

    async def show(self) -> ControllerStatus:
        """Return an error for each mirror that was made for a module, whose cluster this server no longer has."""
        names = self._mirrors.of_modules(self._server.state_dir / MODULE_KEYS)
        return ControllerStatus(findings=[MODULE_WITHOUT_FARM(module=name) for name in names])
