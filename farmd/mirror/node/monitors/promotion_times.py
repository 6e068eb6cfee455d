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
    """Times of the last promotion in milliseconds, from the request until the directory is mounted.

    A promotion by the peer's handover is not timed: the agent gets no request for it.
    """

    def __init__(self) -> None:
        self._request: MirrorRequest | None = None
        self._began = 0.0
        self._parts: dict[str, float] = {}
        self.last: dict[str, float] | None = None

    def begin(self, request: MirrorRequest) -> None:
        """Start the clock if `request` is a request to promote, and no promotion is under way."""
        if isinstance(request, Promote) and self._request is None:
            self._request, self._began, self._parts = request, time.perf_counter(), {}

    def end(self, request: MirrorRequest, error: FarmError | None) -> None:
        """Stop timing the promotion that `request` began. Any other request is ignored.

        The times are kept in `last` only if there is no `error`, and the promotion has mounted the directory.
        """
        if request is self._request:
            total = (time.perf_counter() - self._began) * 1000
            self._request = None
            if error is None and "mount" in self._parts:  # A node that was primary already mounts nothing.
                self.last = {name: round(ms, 1) for name, ms in {"total": total, **self._parts}.items()}

    @contextmanager
    def part(self, command: type) -> Iterator[None]:
        """Time the `with` block as a part of the running promotion, such as "mount" or "arbiter".

        `command` is the class of the state machine's command that the block carries out. Nothing is counted outside a
        promotion, or for a class that is not in `PARTS`.
        """
        name, began = PARTS.get(command), time.perf_counter()
        try:
            yield
        finally:
            if name is not None and self._request is not None:
                self._parts[name] = self._parts.get(name, 0.0) + (time.perf_counter() - began) * 1000
