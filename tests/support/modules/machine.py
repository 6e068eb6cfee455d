# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/unit/modules/test_machine.py` shares with other tests."""

from __future__ import annotations

from dataclasses import dataclass, field

from farmd.config.module.values import ModuleMode
from farmd.modules.loops import LoopCounter
from farmd.modules.machine import (
    ModuleCommand,
    ModuleMachine,
    Report,
    Rest,
    RunScripts,
)


@dataclass
class Run:
    """A machine whose scripts end at once, unless a test says otherwise."""

    mode: ModuleMode = ModuleMode.FARM
    max_loop: int = 3
    scripts: list[str] = field(default_factory=list)
    reports: list[str] = field(default_factory=list)
    now_s: float = 0.0
    gives_up: bool = True

    def __post_init__(self) -> None:
        self.machine = ModuleMachine(self.mode, LoopCounter(self.max_loop, 100.0), gives_up=self.gives_up)

    def take(self, commands: list[ModuleCommand], failure: str = "") -> list[str]:
        """Carry out `commands` and all that follow; the scripts that ran."""
        before = len(self.scripts)
        while commands:
            ran = rests = False
            for command in commands:
                rests = rests or isinstance(command, Rest)
                if isinstance(command, RunScripts):
                    ran = True
                    self.scripts += [f"{one.name}{' force' * one.force}" for one in command.transition.scripts]
                elif isinstance(command, Report):
                    self.reports.append(command.kind)
            commands = self.machine.finished(failure, self.now_s) if ran else self.machine.rested() if rests else []
            failure = ""
        return self.scripts[before:]
