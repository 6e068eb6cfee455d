# SPDX-License-Identifier: Apache-2.0
"""Whether a node has run out of processes or file descriptors, by the tries to get some. Pure."""

from __future__ import annotations

from dataclasses import dataclass
from math import inf

LASTING_S = 3.0
"""A shortage lasts when its failed tries span this time. It is over when none has failed for as long."""


@dataclass(slots=True)
class Shortage:
    """A single good try does not end a shortage: beside a runaway program, tries succeed now and then."""

    lacking: str = ""
    """What the node lacks, such as "processes"; "" without a shortage."""
    _first_failure_s: float = inf
    _last_failure_s: float = -inf

    @property
    def is_lasting(self) -> bool:
        """Whether the shortage is more than a moment's."""
        return self._last_failure_s - self._first_failure_s >= LASTING_S

    def record_try(self, now_s: float, lacking: str) -> None:
        """Record a try that has not got `lacking`, or that has succeeded if that is ""."""
        if lacking:
            self.lacking, self._last_failure_s = lacking, now_s
            self._first_failure_s = min(self._first_failure_s, now_s)
        elif now_s - self._last_failure_s >= LASTING_S:
            self.lacking, self._first_failure_s = "", inf
