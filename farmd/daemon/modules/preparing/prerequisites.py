# SPDX-License-Identifier: Apache-2.0
"""Keeps a module from its first start on a node until the node has what the module needs.

A new node gets its shared files some time after its modules, and a person may still have to install a program. A start
before that would fail, and use up the module's restarts.
"""

from __future__ import annotations

import asyncio
import os
import re
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from farmd.base.errors import FarmError
from farmd.base.findings.finding import Finding
from farmd.base.places import NEW_NODE
from farmd.config.farm.values import FarmConfig
from farmd.config.module.values import ModuleConfig
from farmd.files.shared_paths.gate import SyncGate
from farmd.host import systemd
from farmd.model.sync import FIT_STATES
from farmd.modules.machine import WaitReason
from farmd.modules.proxy import files
from farmd.modules.proxy.template import ProxySite
from farmd.modules.supervisor import ModuleSupervisor

_FIRST_POLL_S, _POLL_S = 0.1, 2.0
_QUIET_S = 10.0
"""What comes by itself is not reported for this long."""
_THEN = "Then the module starts by itself"
_HIDDEN = ("/home", "/root", "/run", "/tmp", "/var/tmp")
"""farmd's sandbox has other files there than a service, or a service's own start makes them."""
_MAKES_FILES = ("ExecStartPre", "RootDirectory", "RootImage", "BindPaths", "BindReadOnlyPaths")
_PROGRAM = re.compile(r"^ExecStart=\{ path=(/\S+) ;", re.MULTILINE)
_NOTHING = WaitReason("")


class ModulePrerequisites:
    """Finds out what this node still lacks for the modules that have never run on it."""

    def __init__(self, config: FarmConfig) -> None:
        self._config = config
        self.sync_gate = SyncGate()
        """The controller of the shared paths records the sync agent's answers in this gate."""
        self.is_installing: Callable[[], bool] = lambda: False
        """Says whether this node is getting the packages of its modules."""
        self._new_node_mark = config.state_dir / NEW_NODE
        self._is_new_node = self._new_node_mark.exists()
        self._awaited_paths: list[str] = []
        """The shared paths whose first version is about to come from a backup."""
        with suppress(OSError, ValueError):
            self._awaited_paths = self._new_node_mark.read_text().splitlines()
        self._waiting: set[str] = set()

    async def wait_for(self, supervisor: ModuleSupervisor) -> None:
        """Return when the module of `supervisor` may begin, and show in its status why it waits until then.

        A module that this node has run before does not wait, and a person's command ends the wait. Nor do mirror
        modules, applications and stacks, which have checks of their own for this.
        """
        module, began_s = supervisor.config, time.monotonic()
        self._waiting.add(module.name)
        await asyncio.sleep(0)  # All modules are counted before the first ends its wait.
        while supervisor.may_wait and supervisor.workload.runs_own_units and not module.pair:
            if (lack := await self._lack(module)) == _NOTHING:
                break
            is_early = time.monotonic() - began_s < _QUIET_S
            supervisor.lacks = _NOTHING if is_early and not lack.remedy else lack
            await asyncio.sleep(_FIRST_POLL_S if is_early and not lack.remedy else _POLL_S)
        supervisor.lacks = _NOTHING
        self._waiting.discard(module.name)
        if not self._waiting:
            with suppress(OSError):
                self._new_node_mark.unlink(missing_ok=True)

    def stale_release(self, module: str) -> Finding | None:
        """Return why this node may lack the newest release of `module`; None if it has that, or the module has none."""
        others = [shared.path for shared in self._config.shared if shared.application != module]
        if len(others) == len(self._config.shared):
            return None
        return self.sync_gate.without(others).why_closed(self._config.me.name)

    def has_newest_release(self, application: str) -> bool:
        """Return whether this node is sure to have the newest release of `application`, or that has no releases.

        Just after a boot, nothing says yet that the release is stale.
        """
        others = [shared.path for shared in self._config.shared if shared.application != application]
        return len(others) == len(self._config.shared) or self.sync_gate.without(others).is_open

    async def _lack(self, module: ModuleConfig) -> WaitReason:
        """Return the first thing that `module` lacks on this node. Only a reason with a remedy needs a person."""
        if (module.packages or module.proxy) and self.is_installing():
            return WaitReason("this node is installing packages")
        with suppress(FarmError):  # What cannot be examined is left to the start.
            if (self._is_new_node or await _has_stopped_service(module)) and (why := self._lacking_files()):
                return WaitReason(why)
            if module.proxy:
                return await asyncio.to_thread(_lack_of_proxy, ProxySite.of(self._config, module))
            if systemd.present() and not (module.agents or module.scripts.is_dir()):  # These may install a unit.
                for unit in module.services:
                    if (lack := await _lack_of_unit(unit)) != _NOTHING:
                        return lack
        return _NOTHING

    def _lacking_files(self) -> str:
        """Return why this node's shared files are not complete, or "" if they are."""
        me = self._config.me.name
        needed = {
            shared.path: shared
            for shared in self._config.shared
            if not shared.application and (not shared.nodes or me in shared.nodes)
        }
        if not needed:
            return ""
        status = self.sync_gate.last_status
        if status is None or not status["sure_ns"]:
            return "this node has not asked the others for the shared files yet"
        states = {path["path"]: path for path in status["paths"]}
        for name, shared in needed.items():
            state, cause = (states[name]["state"], states[name]["cause"]) if name in states else ("unknown", "")
            because = f": {cause}" if cause else ""
            if state == "not-reloaded":
                if not (cause and shared.reload):  # That command may fail because the application does not run.
                    return f"the files of {name} are not prepared yet{because}"
            elif state not in FIT_STATES or (state == "unpublished" and name in self._awaited_paths):
                return f"this node does not have the files of {name} yet{because}"
        return ""


async def _has_stopped_service(module: ModuleConfig) -> bool:
    """Return whether one of the units of `module` does not run. Raises FarmError."""
    for unit in module.services if systemd.present() else ():
        if not (await systemd.show(unit)).runs:
            return True
    return False


async def _lack_of_unit(unit: str) -> WaitReason:
    """Return the reason why systemd cannot start `unit`, if the unit or its program is missing. Raises FarmError."""
    state = await systemd.show(unit)
    if state.load in ("not-found", "masked"):
        step = "Unmask it" if state.load == "masked" else "Install it on this node, and run `systemctl daemon-reload`"
        return WaitReason(f"its unit {unit} {state.why_not_running}", f"{step}. {_THEN}")
    text = "" if state.runs else await systemd.properties(unit, "ExecStart", *_MAKES_FILES)
    if not re.search(rf"^({'|'.join(_MAKES_FILES)})=.", text, re.MULTILINE):
        for program in _PROGRAM.findall(text)[:1]:
            if await asyncio.to_thread(_is_missing, Path(program)):
                return WaitReason(f"the program {program} of {unit} is missing", f"Install it on this node. {_THEN}")
    return _NOTHING


def _is_missing(program: Path) -> bool:
    """Return whether `program` is known not to exist. farmd may not look into every folder."""
    try:
        program.lstat()
    except OSError as error:
        return isinstance(error, FileNotFoundError) and not any(map(program.is_relative_to, _HIDDEN))
    return False


def _lack_of_proxy(site: ProxySite) -> WaitReason:
    """Return the reason why the proxy `site` cannot start, if HAProxy or a certificate is missing. Blocks."""
    if not os.access(files.HAPROXY, os.X_OK):
        return WaitReason(f"the program {files.HAPROXY} is missing", f"Install the package haproxy. {_THEN}")
    if site.needs_certificate and not files.find(site).links:
        step = "Copy it to this node, or put it into a shared path and run `farmctl sync`"
        return WaitReason("this node has no certificate for it", f"{step}. {_THEN}")
    return _NOTHING
