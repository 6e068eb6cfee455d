# SPDX-License-Identifier: Apache-2.0
"""Whether anybody sees the HTTP statuses of a service's answers. Without them, no errors is not good news. Pure."""

from __future__ import annotations

from dataclasses import dataclass

_MOSTLY = 0.75
LOGGED_PART = 0.1
"""Far below 1: each message on a WebSocket is an answer, but gets no line."""


@dataclass(frozen=True, slots=True)
class StatusCounts:
    """The answers of some time, and the statuses that were seen of them."""

    answers: float = 0
    plain: float = 0
    """Those that the kernel has read."""
    logged: float = 0

    def __add__(self, other: StatusCounts) -> StatusCounts:
        return StatusCounts(self.answers + other.answers, self.plain + other.plain, self.logged + other.logged)

    @property
    def logged_beyond_plain(self) -> float:
        """The number of access log lines that are not explained by the plain HTTP answers which the kernel has read.

        A site may log only its redirects to HTTPS, or all but those.
        """
        return min(self.logged, abs(self.logged - self.plain))

    @property
    def are_seen(self) -> bool:
        """Whether the HTTP statuses of enough answers are known that errors would have shown."""
        if not self.answers:
            return self.logged > 0
        hidden = self.answers - self.plain
        return self.plain >= _MOSTLY * self.answers or self.logged_beyond_plain >= LOGGED_PART * hidden
