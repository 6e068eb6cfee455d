# SPDX-License-Identifier: Apache-2.0
"""The measurements that a node takes of its real traffic.

A *request* begins when a client sends data on a TCP connection, and is *answered* by the next data back.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import TYPE_CHECKING

from farmd.model.network.rules import Affinity

if TYPE_CHECKING:
    from farmd.model.answers import ServiceTrafficData

WAITS_MS = (1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 1024, 2048, 4096, 8192)
"""The upper bounds of the histogram of response times."""
DEADLINES_MS = (32, 64, 128, 256, 512, 1024, 2048)
"""The response times by which nodes are compared."""
WITH_SESSIONS = (Affinity.CLIENT_IP, Affinity.CLIENT_NETWORK)
"""These keep a client on one node, even on a slow one."""


@dataclass(frozen=True, slots=True)
class RuleTraffic:
    """One rule's traffic on this node. All but `waiting` count up from when the filter's maps were made."""

    connections: int = 0
    bytes_in: int = 0
    bytes_out: int = 0
    resets: int = 0
    """Those that this node has sent."""
    errors: int = 0
    """Answers in plain HTTP/1 with a status from 500 to 599."""
    waiting: int = 0
    """Requests that have no answer now."""
    answers: tuple[int, ...] = (0,) * (len(WAITS_MS) + 1)
    """By response time: one count for each of `WAITS_MS`, and one for all slower answers."""
    waited_us: int = 0
    """The sum of the response times of `answers`."""
    statuses: int = 0
    """The `answers` in plain HTTP/1. Only of these does the kernel know whether they are errors."""

    def __add__(self, other: RuleTraffic) -> RuleTraffic:
        return self._plus(other, 1)

    def __sub__(self, other: RuleTraffic) -> RuleTraffic:
        return self._plus(other, -1)

    def _plus(self, other: RuleTraffic, sign: int) -> RuleTraffic:
        """Return these counters plus (`sign` 1) or minus (`sign` -1) those of `other`."""
        return RuleTraffic(
            self.connections + sign * other.connections,
            self.bytes_in + sign * other.bytes_in,
            self.bytes_out + sign * other.bytes_out,
            self.resets + sign * other.resets,
            self.errors + sign * other.errors,
            self.waiting + sign * other.waiting,
            tuple(own + sign * count for own, count in zip(self.answers, other.answers, strict=True)),
            self.waited_us + sign * other.waited_us,
            self.statuses + sign * other.statuses,
        )

    def as_data(self, service: str, seconds: float) -> ServiceTrafficData:
        """Return these counters in the API's form, as the traffic of `service` within `seconds`."""
        return {
            "service": service,
            "seconds": round(seconds, 3),
            "connections": self.connections,
            "bytes_in": self.bytes_in,
            "bytes_out": self.bytes_out,
            "resets": self.resets,
            "errors": self.errors,
            "statuses": self.statuses,
            "waiting": self.waiting,
            "answers_by_time": list(self.answers),
            "response_seconds": self.waited_us / 1e6,
        }


NO_TRAFFIC = RuleTraffic()


@dataclass(frozen=True, slots=True)
class Outcomes:
    """The clients that have fared well and badly in some respect, as bitmaps of buckets. A bucket may be in both."""

    good: int = 0
    bad: int = 0


@dataclass(frozen=True, slots=True)
class GroupSample:
    """What the clients of one group have got from this node since the previous sample."""

    by_deadline: Mapping[int, Outcomes]
    """For each of `DEADLINES_MS`. Good: answered within it. Bad: it has passed, in this sample's time, unanswered."""
    by_result: Outcomes
    """Bad: a status from 500 to 599, or a reset instead of an answer. Good: any other answer, however late."""
    overdue: int = 0
    """The requests that have passed the last deadline. A connection has at most one in its life."""


class ClientWait(StrEnum):
    """Whether the client of a connection waits for an answer, as far as the meter knows."""

    NONE = "none"
    MAYBE = "maybe"
    SURE = "sure"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class SocketActivity:
    """The kernel's counters for the server's end of a TCP connection."""

    sent_ms: int
    received_ms: int
    """How long ago data was last sent, and last received."""
    unread_bytes: int = 0
    unacknowledged_bytes: int = 0
    is_accepted: bool = True
    sent_bytes: int = 0
    """All that the client has acknowledged."""

    @property
    def silence_ms(self) -> int:
        """The milliseconds since either end of the connection last sent data."""
        return min(self.sent_ms, self.received_ms)

    @property
    def is_unread(self) -> bool:
        """Whether the connection waits for the application: not accepted yet, or with unread data
        and no write since.
        """
        return not self.is_accepted or (self.unread_bytes > 0 and self.received_ms <= self.sent_ms)
