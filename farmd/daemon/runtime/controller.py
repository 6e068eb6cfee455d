# SPDX-License-Identifier: Apache-2.0
"""A part of farmd: its mirrors, its modules, its checks of this host. Each runs on its own, and fails alone.

`farmd.daemon.main` makes the parts of any server, and `farmd.daemon.local_farm` those that need a farm. `Daemon.add`
takes them. The daemon then runs each part, shows it in `status`, and serves its paths of the API in the common
envelope. A part tells events through `Daemon.tell`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from farmd.daemon.runtime.routes import ApiPath
from farmd.findings.finding import Finding
from farmd.model.answers import ProblemData


class TellEvent(Protocol):
    """Records an event in the log and in the API: its type (`mirror.lost`), a sentence, and plain JSON values."""

    def __call__(self, kind: str, text: str, data: Mapping[str, Any] | None = None) -> None:
        """Never blocks and never raises."""


@dataclass(frozen=True, slots=True)
class PartStatus:
    """What `status` has of a part."""

    data: Sequence[Mapping[str, Any]] = ()
    findings: Sequence[Finding] = ()

    @property
    def problems(self) -> list[ProblemData]:
        """The findings in words."""
        return [one.as_problem() for one in self.findings]


class Part:
    """Something that farmd keeps running. If `run` raises, the daemon logs that and calls `run` again."""

    name: str
    """Its key in the data of `/v1/status`."""
    endpoints: Sequence[ApiPath] = ()
    """Its paths of the API."""

    @property
    def is_needed(self) -> bool:
        """Whether farmd has to go on for it after this server has left its farm."""
        return False

    async def run(self) -> None:
        """Work until cancelled. A part that only answers the API need not override this.

        Processes that a part starts may outlive farmd; the part finds them again at the next start.
        """
        await asyncio.Event().wait()

    async def show(self) -> PartStatus:
        """What people should see now; within a second."""
        return PartStatus()
