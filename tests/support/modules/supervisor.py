# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/unit/modules/test_supervisor.py` shares with other tests."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Mapping
from pathlib import Path

import pytest

from farmd.config.module.reader import parse_module
from farmd.config.module.values import OtherModule
from farmd.daemon.runtime.events import EventLog
from farmd.host import systemd
from farmd.host.systemd import UnitState
from farmd.modules.outside import DaemonCalls
from farmd.modules.supervisor import ModuleSupervisor


class Units:
    """systemd with some running units."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, *running: str) -> None:
        self.running = set(running)
        for function in (self.show, self.start, self.stop, self.kill, self.override):
            monkeypatch.setattr(systemd, function.__name__, function)

    async def show(self, unit: str) -> UnitState:
        is_running = unit in self.running
        return UnitState(
            "loaded", "active" if is_running else "inactive", "", os.getpid() * is_running, "success", 0, 0
        )

    async def start(self, unit: str, timeout_s: float | None = None) -> None:
        self.running.add(unit)

    async def stop(self, unit: str, timeout_s: float) -> None:
        self.running.discard(unit)

    async def kill(self, unit: str) -> None:
        self.running.discard(unit)

    async def override(self, unit: str, settings: object, after: str = "") -> None:
        pass


def supervisor_maker(tmp_path: Path) -> Callable[[str], ModuleSupervisor]:
    """A supervisor of the module `web`, as each farmd makes one."""

    def tell(kind: str, text: str, cause: str = "", more: Mapping[str, object] | None = None) -> None:
        EventLog(tmp_path).append(kind, text, {"module": "web", "cause": cause, **(more or {})})

    outside = DaemonCalls(tell, lambda *_: None, lambda *_, **__: None, OtherModule, str, tmp_path / "api.sock")
    (tmp_path / "web").mkdir()
    return lambda text: ModuleSupervisor(parse_module(text, tmp_path / "web" / "module.toml"), tmp_path, outside)


async def rest(supervisor: ModuleSupervisor) -> None:
    """Until no script runs."""
    changed = asyncio.Event()
    supervisor.subscribe(changed.set)
    while supervisor.machine.busy is not None:
        changed.clear()
        await changed.wait()


async def end(supervisor: ModuleSupervisor) -> None:
    await rest(supervisor)
    supervisor.end()
