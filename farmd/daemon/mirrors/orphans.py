# SPDX-License-Identifier: Apache-2.0
"""Notices a server that has lost its farm.toml while it keeps a module's data."""

from __future__ import annotations

from farmd.config.farm.values import ServerConfig
from farmd.config.mirror.reader import MODULE_KEYS
from farmd.daemon.mirrors.manager import Mirrors
from farmd.daemon.runtime.controller import Part, PartStatus
from farmd.model.answers import ProblemData


class LostFarm(Part):
    """Runs only on a server that is in no farm."""

    name = "lost_farm"

    def __init__(self, server: ServerConfig, mirrors: Mirrors) -> None:
        self._server, self._mirrors = server, mirrors

    async def show(self) -> PartStatus:
        """An error for each mirror that was made for a module."""
        step = (
            "Put /etc/farmd back, and restart farmd. If it is lost, run `farmctl replace` with this server's name on "
            "another member, and run here the line that it prints"
        )
        problems = []
        for name in self._mirrors.of_modules(self._server.state_dir / MODULE_KEYS):
            text = f"this server has data of module {name}, but no farm in farm.toml: farmd does not run that module"
            problems.append(ProblemData(severity="error", text=text, next_step=step, module=name))
        return PartStatus(problems=problems)
