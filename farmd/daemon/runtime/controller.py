# SPDX-License-Identifier: Apache-2.0
"""A part of farmd: its mirrors, its modules, its checks of this host. Each runs on its own, and fails alone.

`farmd.daemon.main` makes the parts of any server, and `farmd.daemon.local_farm` those that need a farm. `Daemon.add`
takes them. The daemon then runs each part, shows it in `status`, and serves its paths of the API in the common
envelope. A part tells events through `Daemon.tell`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any, Protocol, get_type_hints

from starlette.requests import Request
from starlette.responses import Response

from farmd.daemon.runtime.routes import read_body
from farmd.findings.finding import Finding
from farmd.model.answers import ProblemData
from farmd.model.callers import AccessRole


class TellEvent(Protocol):
    """Records an event in the log and in the API: its type (`mirror.lost`), a sentence, and plain JSON values."""

    def __call__(self, kind: str, text: str, data: Mapping[str, Any] | None = None) -> None:
        """Never blocks and never raises."""


@dataclass(frozen=True, slots=True)
class ApiPath:
    """A path of the API: `answer` returns the data for the envelope or raises FarmError."""

    path: str
    """Such as `/v1/mirrors/{name}`; the request has `path_params["name"]`."""
    kind: str
    answer: Callable[..., Awaitable[Mapping[str, Any] | Response]]
    """Gets the request, whose caller is in `request.state.caller`. If it has a parameter `body`, the dataclass in that
    annotation declares the JSON body, and it gets that, too. A Response goes out as it is, without an envelope."""
    method: str = "GET"
    least: AccessRole | None = None
    """The least role that may call it; None: `monitor` for a GET, else `admin`."""
    is_order: bool = True
    """Whether a call other than GET is logged with its caller. False for frequent calls, such as those of scripts."""

    @property
    def body(self) -> type | None:
        """The dataclass that declares the request's body; None if `answer` reads the body itself."""
        return _body_of(getattr(self.answer, "__func__", self.answer))

    async def call(self, request: Request) -> Mapping[str, Any] | Response:
        """Check the request's body, and answer."""
        if self.body is None:
            return await self.answer(request)
        return await self.answer(request, await read_body(request, self.body))

    @property
    def role(self) -> AccessRole:
        """The least role that may call it."""
        return self.least or (AccessRole.MONITOR if self.method == "GET" else AccessRole.ADMIN)


@cache
def _body_of(answer: Callable[..., object]) -> type | None:
    return get_type_hints(answer)["body"] if "body" in getattr(answer, "__annotations__", ()) else None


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
