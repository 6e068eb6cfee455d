# SPDX-License-Identifier: Apache-2.0
"""What farmd asks the check runner."""

from __future__ import annotations

from dataclasses import dataclass

from farmd.base.net.declared import DeclaredCall, Reply


@dataclass(frozen=True, slots=True)
class RunOutcome:
    """How a run ended."""

    status: int | None = None
    """As a shell has it. None if the program was killed at its time limit, or was not started."""
    output: str = ""
    """The end of what it wrote to both streams."""
    errno: int = 0
    """Why it was not started."""


class RunnerCall(DeclaredCall[Reply]):
    """Each call has a connection of its own. Hanging up cancels it."""


class RunProgram(RunnerCall[RunOutcome], name="run"):
    """Run `argv`, which itself enters the control group `group`."""

    argv: list[str]
    environment: dict[str, str]
    folder: str
    group: str
    timeout_s: float
    keeps_daemons: bool = True


class MayReadModule(RunnerCall[bool], name="may-read-module", reply_key="may_read"):
    """Whether a command line may read a variable that differs between modules."""

    command: str
    search_path: str
