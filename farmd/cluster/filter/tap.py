# SPDX-License-Identifier: Apache-2.0
"""Shows what the attached filter does with single frames, even drops in a driver: the filter itself reports them.

While nobody looks this costs the filter one load of a variable. A trace sets until when the filter should report, and
renews that. So the filter stops by itself if the trace is killed.
"""

from __future__ import annotations

import fcntl
import os
import struct
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

from farmd.base.findings.catalogue.interfaces import NO_FILTER_PINNED
from farmd.base.findings.catalogue.tools import TRACE_RUNNING
from farmd.cluster.filter._libbpf import ffi, lib
from farmd.cluster.filter.kernel import Map, kernel_error, open_pin
from farmd.cluster.filter.reasons import REASONS, VERDICTS, Reason, Verdict

HEAD_BYTES = int(lib.FARM_SAMPLE_HEAD)
"""The number of bytes that are sampled from the start of each frame."""
_WATCH_NS = 2_000_000_000
"""How long the filter goes on reporting after the last `read`."""
_LOCK_S = 1.5
"""farmd holds the tap for a second when somebody asks for the busiest clients."""
_WINDOWS_PER_S = 10
_LEAST_BURST = 20
"""In one window: a whole short connection, even at a low rate."""
_WANTED = struct.Struct("=IQ16s16s16sQ")
"""struct farm_watch from `verdicts` to `frames_a_window`, behind `open`."""
_OPEN, _WANTED_AT = 0, 4
_SUPPRESSED = struct.Struct("=Q")
_SAMPLE = struct.Struct(f"=QIIIIII{HEAD_BYTES}s")
_MOST_SAMPLES = 2048
"""More than the ring has room for."""
_ANY = bytes(16)


@dataclass(frozen=True, slots=True)
class WantedPackets:
    """Selects the frames to trace: of clients whose address under `client_mask` is `client`, to `vip`, with one of
    `verdicts`.

    Addresses have 16 bytes, IPv4 as ::ffff:a.b.c.d; the default is any. At most `rate` a second, or 200
    if that is more.
    """

    verdicts: frozenset[Verdict] = frozenset(Verdict)
    client_mask: bytes = _ANY
    client: bytes = _ANY
    vip: bytes = _ANY
    rate: int = 100


@dataclass(frozen=True, slots=True)
class Sample:
    """One frame as it left the filter. `at_ns` is CLOCK_MONOTONIC; `rule` an index, 0: none; `length` that of the
    frame, of which `head` is the beginning."""

    at_ns: int
    verdict: Verdict
    reason: Reason | None
    rule: int
    length: int
    ifindex: int
    head: bytes


class Tap:
    """Reads sample frames from a pinned filter, and follows when farmd replaces it with one that has new maps."""

    def __init__(self, pin_dir: Path, wanted: WantedPackets) -> None:
        """Start sampling the `wanted` frames from the filter pinned in `pin_dir`.

        Raises KernelError if no filter is pinned, and Refused if another `farmctl debug trace` runs.
        """
        self._pin_dir = pin_dir
        self._wanted = wanted
        self._out = ffi.new("char[]", _SAMPLE.size * _MOST_SAMPLES)
        self._before = 0
        try:
            self._lock = os.open(pin_dir, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        except OSError as error:
            raise NO_FILTER_PINNED.error(pin_dir=pin_dir) from error
        try:
            _lock(self._lock)
            self._open()
        except BaseException:
            os.close(self._lock)
            raise

    def read(self, timeout_ms: int) -> list[Sample]:
        """Return the frames that the filter has sampled, waiting up to `timeout_ms` for the first.

        Each call also extends the sampling, which stops by itself `_WATCH_NS` after the last call.
        """
        self._renew_watch()
        count = lib.farm_ring_read(self._ring, self._out, timeout_ms)
        if count < 0:
            raise kernel_error("trace ring", count, "cannot be read")
        raw = bytes(ffi.buffer(self._out, count * _SAMPLE.size))
        return [_decode(raw, offset) for offset in range(0, len(raw), _SAMPLE.size)]

    def follow(self) -> None:
        """Switch to the filter that is pinned now, if farmd has loaded one with new maps."""
        with open_pin(Map, self._pin_dir / "watch") as watch:
            if watch.number() == self._number:
                return
        self._stop_sampling()
        self._open()

    @property
    def suppressed(self) -> int:
        """The number of frames, wanted or not, that went unsampled because the rate limit was reached."""
        return self._before + int(_SUPPRESSED.unpack_from(self._memory, _SUPPRESSED_AT)[0])

    def close(self) -> None:
        """Stop sampling, and release the lock that keeps other traces out."""
        self._stop_sampling()
        os.close(self._lock)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _open(self) -> None:
        """Open the pinned filter's watch map and sample ring, discard old samples, and start sampling."""
        with open_pin(Map, self._pin_dir / "watch") as watch, open_pin(Map, self._pin_dir / "samples") as samples:
            self._number = watch.number()
            self._memory = watch.memory()
            self._ring: Any = lib.farm_ring_open(samples.fd, _SAMPLE.size, _MOST_SAMPLES)
        if self._ring == ffi.NULL:
            raise kernel_error("trace ring", ffi.errno, "cannot be opened")
        lib.farm_ring_read(self._ring, self._out, 0)  # what an earlier trace has left
        self._before -= int(_SUPPRESSED.unpack_from(self._memory, _SUPPRESSED_AT)[0])
        self._renew_watch()

    def _renew_watch(self) -> None:
        """Tell the filter which frames to sample, and to keep sampling for another `_WATCH_NS`."""
        wanted = self._wanted
        verdicts = sum(1 << number for number, verdict in VERDICTS.items() if verdict in wanted.verdicts)
        until_ns = time.monotonic_ns() + _WATCH_NS
        frames = max(_LEAST_BURST, wanted.rate // _WINDOWS_PER_S)
        packed = _WANTED.pack(verdicts, until_ns, wanted.client_mask, wanted.client, wanted.vip, frames)
        self._memory[_WANTED_AT : _WANTED_AT + _WANTED.size] = packed
        self._memory[_OPEN : _OPEN + 4] = (1).to_bytes(4, "little")

    def _stop_sampling(self) -> None:
        self._memory[_OPEN : _OPEN + 4] = bytes(4)
        self._before = self.suppressed
        self._memory.close()
        lib.farm_ring_close(self._ring)


_SUPPRESSED_AT = int(ffi.offsetof("struct farm_watch", "suppressed"))


def _lock(folder: int) -> None:
    """Lock the pin directory's descriptor `folder`, so that one trace runs at a time.

    Raises Refused if another process still has the lock after `_LOCK_S`.
    """
    deadline_s = time.monotonic() + _LOCK_S
    while time.monotonic() < deadline_s:
        with suppress(BlockingIOError):
            return fcntl.flock(folder, fcntl.LOCK_EX | fcntl.LOCK_NB)
        time.sleep(0.05)
    raise TRACE_RUNNING.error()


def _decode(raw: bytes, at: int) -> Sample:
    """Parse the sampled frame at the offset `at` of the bytes that were read from the ring."""
    at_ns, reason, rule, verdict, length, captured, ifindex, head = _SAMPLE.unpack_from(raw, at)
    return Sample(at_ns, VERDICTS[verdict], REASONS[reason], rule, length, ifindex, head[: min(captured, HEAD_BYTES)])
