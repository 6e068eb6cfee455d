# SPDX-License-Identifier: Apache-2.0
"""What a node's HAProxy has counted, and how it treats each node's application."""

from __future__ import annotations

from dataclasses import dataclass, fields
from enum import StrEnum
from operator import add, attrgetter, sub
from typing import NotRequired, TypedDict


@dataclass(frozen=True, slots=True)
class RequestCounts:
    """The requests that a proxy has sent to one node. A repeated one counts on both nodes."""

    answered: int = 0
    """With a status below 500."""
    repeated: int = 0
    """They have failed, and have gone to another node."""
    lost: int = 0
    """They have failed, and the client has seen that."""
    bytes_in: int = 0
    bytes_out: int = 0

    @property
    def failed(self) -> int:
        """The number of failed requests, whether they were retried on another node or the client saw the failure."""
        return self.repeated + self.lost

    @property
    def ended(self) -> int:
        """The number of requests that have ended, answered or failed."""
        return self.answered + self.failed

    def __add__(self, other: RequestCounts) -> RequestCounts:
        return RequestCounts(*map(add, _values(self), _values(other)))

    def __sub__(self, other: RequestCounts) -> RequestCounts:
        return RequestCounts(*map(sub, _values(self), _values(other)))

    def as_data(self) -> dict[str, int]:
        """Return the counts by their names, for JSON."""
        return dict(zip(_NAMES, _values(self), strict=True))


_NAMES = [field.name for field in fields(RequestCounts)]
_values = attrgetter(*_NAMES)  # `astuple` takes fifty times as long, for each site and node, every second.
NO_REQUESTS = RequestCounts()


class ProxiedState(StrEnum):
    """What one proxy makes of one node's application."""

    UP = "up"
    OUT = "out"
    """The cluster gives it no clients."""
    FLAKY = "flaky"
    """It fails a few requests that other nodes then answer."""
    FAILS = "fails"
    HANGS = "hangs"
    UNREACHABLE = "unreachable"


class ProxiedNodeData(TypedDict):
    """One node's application, as the answering node's proxy sees it."""

    node: str
    standing: str
    """A `ProxiedState`."""
    gets_requests: bool
    waiting: int
    """Requests under way now, without WebSockets and event streams."""
    answering: NotRequired[int]
    """Those of `waiting` whose answer has begun. Only in a ProxyList, and only if the node gets no requests."""
    response_mean_seconds: float
    """Of its last 1,024 requests."""
    recent: dict[str, int]
    """The `RequestCounts` within the proxy's `seconds`."""
    lately: NotRequired[dict[str, int]]
    """The same within three quarters of a minute, for a quiet site. Only if the proxy has lost a request in them."""
    trial: NotRequired[dict[str, int]]
    """The same since a canary began."""


class ProxyData(TypedDict):
    """One application behind a module's HAProxy that runs on the answering node."""

    module: str
    application: str
    seconds: float
    nodes: list[ProxiedNodeData]


class StalledGroups(TypedDict):
    """kind StalledGroups: the control groups of the answering node's services that the kernel does not let run."""

    groups: list[str]


class ProxyList(TypedDict):
    """kind ProxyList: the answering node's proxies, after they have been told of its newest view."""

    proxies: list[ProxyData]
    are_current: NotRequired[bool]
    """Each of the node's HAProxies runs, and has loaded its newest settings."""
