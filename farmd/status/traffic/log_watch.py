# SPDX-License-Identifier: Apache-2.0
"""Finds access logs that are not the ones which a site writes. Pure."""

from __future__ import annotations

from math import exp, inf

from farmd.model.measured.statuses import LOGGED_PART, StatusCounts
from farmd.model.measured.traffic import RuleTraffic

_MEMORY_S = 60.0
_LEAST_CONNECTIONS = 20
_LEAST_LINES = 3
_FLUSH_S = 600.0
"""A buffered log may be silent for so long after it has grown."""


class LogWatch:
    """Notices that a service's access logs get nothing of its HTTPS traffic.

    It counts connections, not answers: a WebSocket has any number of those before its one line is written.
    """

    def __init__(self) -> None:
        self._recent = StatusCounts()
        self._added_s = -inf
        self._grown_s = -inf

    def add(self, now_s: float, secure: RuleTraffic, new: StatusCounts) -> None:
        """Add the traffic since the last call: `secure` of the HTTPS ports, and the status counts
        `new` of all ports.
        """
        kept = exp((self._added_s - now_s) / _MEMORY_S)
        self._added_s = now_s
        old = self._recent
        connections = min(secure.connections, sum(secure.answers) - secure.statuses)
        self._recent = StatusCounts(kept * old.answers, kept * old.plain, kept * old.logged)
        self._recent += StatusCounts(connections, new.plain, new.logged)
        if self._recent.logged_beyond_plain >= max(_LEAST_LINES, LOGGED_PART * self._recent.answers):
            self._grown_s = now_s

    @property
    def is_silent(self) -> bool:
        """Whether many HTTPS clients have connected lately, while the access logs have got no lines for them."""
        return self._recent.answers >= _LEAST_CONNECTIONS and self._added_s - self._grown_s > _FLUSH_S
