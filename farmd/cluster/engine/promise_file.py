# SPDX-License-Identifier: Apache-2.0
"""Tells the next engine until when this engine's promises last (rule 7).

Every start waits out a promise of the default timing. A view may ask for longer promises, even of a voter whose
farm.toml does not know of that yet. Only those are noted, so that they do not slow down the start of other farms.
"""

from __future__ import annotations

import os
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from farmd.base.files.handles import scoped
from farmd.config.farm.values import LEASE_MS, TIMINGS, Timing

_USUAL = TIMINGS["default"]
_LONGEST_NS = Timing.of_ms(None, LEASE_MS[-1]).promise_ns
_AHEAD_NS = 500_000_000
"""The file says this much more than is promised, so that it is written twice a second at most."""


class PromiseFile:
    """A file with the time (CLOCK_BOOTTIME) until which promises last.

    The file is in the run folder, which is in memory, so the engine waits for no disk.
    """

    def __init__(self, run_dir: Path) -> None:
        self._path = run_dir / "promised-until"
        self._until_ns = self._lease_ns = 0

    def read(self, now_ns: int) -> int:
        """Return the time (CLOCK_BOOTTIME) at which all promises of earlier engines on this server have expired.

        Promises from an earlier boot began before the clock's zero.
        """
        noted_ns = 0
        with suppress(FileNotFoundError):
            noted_ns = int.from_bytes(self._path.read_bytes())
        return max(_LONGEST_NS, min(noted_ns, now_ns + _LONGEST_NS + _AHEAD_NS))

    def record_promises(self, now_ns: int, lease_ns: int) -> None:
        """Write to the file until when a promise made now would last, if `lease_ns` is longer than the default lease.

        The previous call's lease counts if it was longer. Nothing is written while the file's time is late enough. Call
        this after each step of the core, before its messages go out. Raises OSError.
        """
        # The step may have promised under the old view, and then adopted a view with a shorter lease.
        longest_ns, self._lease_ns = max(self._lease_ns, lease_ns), lease_ns
        if longest_ns <= _USUAL.lease_ns:
            return
        until_ns = now_ns + replace(_USUAL, lease_ns=longest_ns).promise_ns
        if until_ns > self._until_ns:
            # Not truncated: a kill leaves the old time.
            with scoped(os.open(self._path, os.O_WRONLY | os.O_CREAT, 0o600)) as file:
                os.write(file, (until_ns + _AHEAD_NS).to_bytes(8))
            self._until_ns = until_ns + _AHEAD_NS
