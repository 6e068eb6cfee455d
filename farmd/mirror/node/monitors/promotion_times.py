# SPDX-License-Identifier: Apache-2.0
"""Measures how long a promotion takes, and which part of it took how long."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager

from farmd.base.errors import FarmError
from farmd.mirror.protocol import commands as do
from farmd.mirror.protocol.requests import MirrorRequest, Promote

PARTS: dict[type, str] = {
    do.ClaimRegister: "arbiter",
    do.Persist: "record",
    do.MarkUnsyncedData: "journal",
    do.StopReceiving: "receiver",
    do.StartServing: "mount",
}
"""To which part of a promotion each of the core's commands belongs. Parts may overlap: their sum is not the total."""


class PromotionTimes:
    """Times of the last promotion in milliseconds, from the order until the directory is mounted.

    A promotion by the peer's handover is not timed: the agent gets no order for it.
    """

    def __init__(self) -> None:
        self._order: MirrorRequest | None = None
        self._began = 0.0
        self._parts: dict[str, float] = {}
        self.last: dict[str, float] | None = None

    def begin(self, order: MirrorRequest) -> None:
        """Start the clock if `order` is an order to promote, and no promotion is under way."""
        if isinstance(order, Promote) and self._order is None:
            self._order, self._began, self._parts = order, time.perf_counter(), {}

    def end(self, order: MirrorRequest, error: FarmError | None) -> None:
        """The order is carried out, or refused with `error`. `last` keeps the times of a successful promotion."""
        if order is self._order:
            total = (time.perf_counter() - self._began) * 1000
            self._order = None
            if error is None and "mount" in self._parts:  # A node that was primary already mounts nothing.
                self.last = {name: round(ms, 1) for name, ms in {"total": total, **self._parts}.items()}

    @contextmanager
    def part(self, command: type) -> Iterator[None]:
        """Count the time spent inside this context for `command`."""
        name, began = PARTS.get(command), time.perf_counter()
        try:
            yield
        finally:
            if name is not None and self._order is not None:
                self._parts[name] = self._parts.get(name, 0.0) + (time.perf_counter() - began) * 1000
