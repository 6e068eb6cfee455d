# SPDX-License-Identifier: Apache-2.0
"""Keeps the units of this node's applications, and removes all that is left of a former application.

The sync agent makes users and folders, because it needs them before it can take an application's files.
"""

from __future__ import annotations

import asyncio
import pwd
import sys
from contextlib import suppress

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.applications import (
    APPLICATION_LEFT_OVER,
    APPLICATION_PORTS_UNGUARDED,
    APPLICATION_UNITS_MISSING,
)
from farmd.cluster.filter.ports import pin_port_guard
from farmd.config.app.value_types import is_app_name
from farmd.config.farm.values import FarmConfig
from farmd.config.module.proxying import STATIC_UNIT_PREFIX
from farmd.daemon.runtime.controller import UNTIL_WOKEN, Controller, EmitEvent, StepResult
from farmd.host import systemd
from farmd.model.cluster.nodes import Role
from farmd.modules.apps import layout, units

_AGAIN_S = 10.0
_STOP_S = 3700.0
"""A worker may take an hour to finish its job."""


class ApplicationUnits(Controller):
    """Makes this node's units equal to the applications in the configuration. farmd restarts when that changes."""

    name = "application units"

    def __init__(self, config: FarmConfig, emit: EmitEvent) -> None:
        super().__init__(emit)
        self._me = config.me.name
        self._ports: dict[str, int] = {}
        for module in config.modules if config.me.role is Role.NODE else ():
            if module.application and module.site:
                self._ports[module.application.name] = module.site.port

    async def step(self) -> StepResult:
        """Write the unit template of each application, and remove former applications. Then rests."""
        if not systemd.present():
            return StepResult(again_s=UNTIL_WOKEN)
        findings = []
        for name, port in self._ports.items():
            try:
                await asyncio.to_thread(pin_port_guard, layout.port_guards(name), layout.PORTS, port)
            except FarmError as error:
                findings.append(APPLICATION_PORTS_UNGUARDED(application=name, me=self._me, cause=error.cause))
        templates = {layout.template_file(name): units.template_text(name, port) for name, port in self._ports.items()}
        try:
            await systemd.write_units(templates)
        except FarmError as error:
            findings.append(APPLICATION_UNITS_MISSING(me=self._me, cause=error.cause))
        former = sorted(await asyncio.to_thread(applications_here) - self._ports.keys())
        for name in former:
            if cause := await self._remove(name):
                findings.append(APPLICATION_LEFT_OVER(application=name, me=self._me, cause=cause))
        # After a removal, too: the sync agent may have made the user again before it got its new settings.
        return StepResult(findings, again_s=_AGAIN_S if findings or former else UNTIL_WOKEN)

    async def _remove(self, name: str) -> str:
        if not (failure := await remove_application(name)):
            self._emit("application.removed", f"the user and the units of {name} are removed", {"application": name})
        return failure


async def remove_application(name: str) -> str:
    """Stop the processes of the former application `name`, and remove its units, user and folders.

    Return why that has failed, or "".
    """
    try:
        for pattern in (layout.unit(name, "*"), f"{layout.UNIT_PREFIX}{name}.*", f"{STATIC_UNIT_PREFIX}{name}.*"):
            await systemd.stop_and_forget(pattern, _STOP_S)
        await systemd.remove_unit(layout.template_file(name))
        for pin in layout.port_guards(name).values():
            with suppress(OSError):
                pin.unlink()
        argv = [sys.executable, "-I", "-m", "farmd.modules.apps.account", name]
        return (await systemd.run_unconfined(argv, f"farmd removes the application {name}")).failure
    except FarmError as error:
        return error.cause


def applications_here() -> set[str]:
    """Return the names of the applications for which farmd has made a user on this node."""
    names = set()
    for account in pwd.getpwall():
        name = account.pw_name.partition("-")[2]
        if is_app_name(name) and (account.pw_name, account.pw_dir) == (layout.user(name), str(layout.home(name))):
            names.add(name)
    return names
