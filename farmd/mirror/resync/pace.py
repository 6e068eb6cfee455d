# SPDX-License-Identifier: Apache-2.0
"""Sets the rate of a resync, so that applications hardly notice it. A verify or diff is paced in the same way.

A few times a second the controller gets a *sample*: the latency of the applications' changes and syncs. It answers with
a rate. The limit for the latency is `slowdown` times the *usual* latency, which is the latency without a resync.

- If no application writes, the rate doubles.
- If the latency is far below the limit, the rate rises by 50%. If it is nearer, but within the limit: by 10%.
- If the latency is above the limit, the rate falls: the higher the latency, the further. The controller then skips a
  sample, because data queued at the old rate still delays applications.
- If the usual latency is not known, the rate drops to the floor until the controller has measured that latency.

The rate stays between floor and ceiling (`Pace`), so a resync never stands still. It may still not end if applications
write faster than it sends.

The controller starts with the applications' usual latency, which the caller has measured before the resync. It learns
the usual latency again when the rate has been low for a while, because applications may have become slower by their own
load. Without that, they would never seem fast enough, and the rate would never rise. DRBD's dynamic resync controller
has the same aim.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

RISE, RISE_FAR_BELOW, RISE_IDLE = 1.1, 1.5, 2.0
"""Factors for the rate: while applications are just fast enough, far below their limit, and while nobody writes."""
FAR_BELOW = 0.3
"""Applications are far below their limit if their extra latency is less than this part of what `slowdown` allows."""
LEAST_FALL, MOST_FALL = 0.7, 0.125
"""Factors for the rate while applications are too slow: for its smallest fall, and for its largest."""
START_BYTES_S = 64 << 20
UNLIMITED_BYTES_S = 1 << 30
"""Without a ceiling, this rate means "no limit". A rate that grew further would take too long to fall."""
SMOOTHING = 0.5
"""Weight of a new sample in the smoothed latency."""
LEARNING = 0.2
"""Weight of the smoothed latency in the usual latency, if the smoothed latency is the lower of the two."""
LOW_TIMES_FLOOR = 4
"""A rate counts as low up to this many times the floor. So a rate that doubles in an idle moment is still low."""
LEARN_AFTER = 8
"""After this many samples at a low rate the queues have drained, so later samples show the usual latency."""
IGNORED_SAMPLES = 1
"""How many samples the controller ignores after it has lowered the rate."""
TOLERANCE_NS = 200_000
"""A latency that exceeds the usual latency by at most this much does not count as slower."""


@dataclass(frozen=True, slots=True)
class Pace:
    """How fast a resync may go. Rates in bytes a second."""

    ceiling_bytes_s: int = 0
    """0: as fast as the link and the disks allow."""
    floor_bytes_s: int = 4 << 20
    """The lowest rate, however busy applications are, so that a resync goes on. Only a lower ceiling overrides it."""
    slowdown: float = 2.0
    """How many times as long as usual changes and syncs of applications may take during a resync."""


@dataclass(frozen=True, slots=True)
class Latency:
    """How long one kind of operation takes, in nanoseconds: usually, and now. None: no measurement."""

    usual_ns: float | None = None
    now_ns: float | None = None

    def sampled(self, ns: float | None, *, learns: bool) -> Latency:
        """Return this latency updated with the sample `ns`, which is None if no such operation has occurred.

        `learns`: the resync is so slow that the present latency counts as the usual latency.
        """
        if ns is None:
            return replace(self, now_ns=None)
        now = ns if self.now_ns is None else self.now_ns + SMOOTHING * (ns - self.now_ns)
        usual = self.usual_ns
        if learns:
            usual = now
        elif usual is not None and now < usual:
            usual += LEARNING * (now - usual)
        return Latency(usual, now)

    @property
    def times(self) -> float:
        """The slowdown factor: the present latency divided by the usual latency.

        1 if there is no present latency, or it is at most TOLERANCE_NS higher. Infinite if the usual one is unknown.
        """
        if self.now_ns is None:
            return 1.0
        if self.usual_ns is None:
            return math.inf
        return 1.0 if self.now_ns <= self.usual_ns + TOLERANCE_NS else self.now_ns / self.usual_ns


@dataclass(frozen=True, slots=True)
class RateController:
    """The controller's state. Each sample gives a new one."""

    pace: Pace
    rate_bytes_s: float
    changes: Latency
    syncs: Latency
    low: int = 0
    """How many samples in a row had a low rate."""
    to_ignore: int = 0
    """How many more samples to ignore."""
    why: str = "this work has just begun"

    @classmethod
    def start(cls, pace: Pace, changes_ns: float | None, syncs_ns: float | None) -> RateController:
        """Return the rate controller for a new resync within the limits `pace`.

        `changes_ns` and `syncs_ns` are the applications' mean latencies before the resync; None if there was no such
        operation.
        """
        return cls(pace, _clamp_rate(pace, START_BYTES_S), Latency(changes_ns), Latency(syncs_ns))

    def sampled(self, changes_ns: float | None, syncs_ns: float | None) -> RateController:
        """Return the controller with its rate adjusted to the latest mean latencies (None: no such operation)."""
        if self.to_ignore:
            return replace(self, to_ignore=self.to_ignore - 1)
        learns = self.low >= LEARN_AFTER
        changes, syncs = self.changes.sampled(changes_ns, learns=learns), self.syncs.sampled(syncs_ns, learns=learns)
        times, to_ignore = max(changes.times, syncs.times), 0
        if changes_ns is None and syncs_ns is None:
            rate, why = self.rate_bytes_s * RISE_IDLE, "nobody writes"
        elif times == math.inf:
            rate, why = 0.0, "measuring how long writes take without this work"
        elif times > self.pace.slowdown:
            fall = min(max((self.pace.slowdown - 1) / (times - 1), MOST_FALL), LEAST_FALL)
            rate, why = self.rate_bytes_s * fall, f"writes take {times:.1f} times as long as without this work"
            changes, syncs, to_ignore = replace(changes, now_ns=None), replace(syncs, now_ns=None), IGNORED_SAMPLES
        else:
            # Each short stall of a disk lowers the rate. With RISE alone, the rate would need five seconds to recover.
            rise = RISE_FAR_BELOW if times - 1 < FAR_BELOW * (self.pace.slowdown - 1) else RISE
            rate, why = self.rate_bytes_s * rise, "writes are within the allowed slowdown"
        rate = _clamp_rate(self.pace, rate)
        if rate == self.pace.ceiling_bytes_s:
            why = "that is the limit that you have set"
        low = self.low + 1 if rate <= LOW_TIMES_FLOOR * _floor(self.pace) else 0
        return RateController(self.pace, rate, changes, syncs, low, to_ignore, why)

    def limited(self, ceiling_bytes_s: int) -> RateController:
        """Return the controller with the administrator's limit `ceiling_bytes_s` applied; 0 means no limit."""
        pace = replace(self.pace, ceiling_bytes_s=ceiling_bytes_s)
        return replace(self, pace=pace, rate_bytes_s=_clamp_rate(pace, self.rate_bytes_s))

    @property
    def limit_bytes_s(self) -> int:
        """The rate in bytes a second that the resync may send now; 0 means no limit."""
        is_unlimited = not self.pace.ceiling_bytes_s and self.rate_bytes_s >= UNLIMITED_BYTES_S
        return 0 if is_unlimited else math.ceil(self.rate_bytes_s)


@dataclass(slots=True)
class RateLimiter:
    """A token bucket that limits the bytes sent per second. It saves up at most `burst_s` seconds' worth."""

    at_ns: int
    allowed_bytes: float = 0.0
    burst_s: float = 0.1

    def take(self, length: int, now_ns: int, rate_bytes_s: float) -> int:
        """Count `length` bytes as sent, and return how many nanoseconds the next bytes must wait to keep
        `rate_bytes_s`.
        """
        earned = rate_bytes_s * max(now_ns - self.at_ns, 0) / 1e9
        self.at_ns = now_ns
        self.allowed_bytes = min(self.allowed_bytes + earned, rate_bytes_s * self.burst_s) - length
        return 0 if self.allowed_bytes >= 0 else math.ceil(-self.allowed_bytes * 1e9 / rate_bytes_s)


def _floor(pace: Pace) -> float:
    """Return the lowest rate that `pace` allows: its floor, or its ceiling if that is lower."""
    return float(min(pace.floor_bytes_s, pace.ceiling_bytes_s or math.inf))


def _clamp_rate(pace: Pace, rate: float) -> float:
    return max(_floor(pace), min(rate, float(pace.ceiling_bytes_s or UNLIMITED_BYTES_S)))
