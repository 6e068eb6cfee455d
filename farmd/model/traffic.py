# SPDX-License-Identifier: Apache-2.0
"""What a node measures of its real traffic.

A *request* begins when a client sends data on a TCP connection, and is *answered* by the next data back.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

WAITS_MS = (1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 1024, 2048, 4096, 8192)
"""The upper bounds of the histogram of response times."""
DEADLINES_MS = (32, 64, 128, 256, 512, 1024, 2048)
"""The response times by which nodes are compared."""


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
