# SPDX-License-Identifier: Apache-2.0
"""Remembers, for a while, other hosts that do harm on the network."""

from __future__ import annotations

from time import monotonic
from typing import Generic, TypeVar

_NAMED = 8
"""At most this many hosts are tracked: a forger may have any number of addresses."""


Who = TypeVar("Who")


class Offenders(Generic[Who]):
    """A list of hosts that do harm. Each host stays in the list for `shown_s` after it was last seen."""

    def __init__(self, shown_s: float) -> None:
        self._shown_s = shown_s
        self._seen_s: dict[Who, float] = {}

    def now(self) -> tuple[Who, ...]:
        """Return the hosts that were seen within the last `shown_s`, and forget the others."""
        since_s = monotonic() - self._shown_s
        self._seen_s = {who: at_s for who, at_s in self._seen_s.items() if at_s > since_s}
        return tuple(self._seen_s)

    def see(self, who: Who) -> bool:
        """Record an offence by the host `who`. Return True if it is new to the list, so that it should be reported.

        While the list has `_NAMED` hosts, a new host is ignored, and the result is False.
        """
        listed = self.now()
        if who in listed or len(listed) < _NAMED:
            self._seen_s[who] = monotonic()
        return who not in listed and len(listed) < _NAMED

    def forget(self, who: Who) -> None:
        """Take `who` out of the list, if it is there."""
        self._seen_s.pop(who, None)
