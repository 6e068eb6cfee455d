# SPDX-License-Identifier: Apache-2.0
"""Follows a web server's access log for the statuses that TLS and HTTP/2 hide from the filter."""

from __future__ import annotations

import os
import stat
import zlib
from collections.abc import Collection
from contextlib import suppress
from io import FileIO
from pathlib import Path

from farmd.base.errors import reason
from farmd.base.files.handles import scoped, through
from farmd.base.findings.catalogue.access_logs import (
    ACCESS_LOG_NOT_A_FILE,
    ACCESS_LOG_NOT_UNDERSTOOD,
    ACCESS_LOG_UNREADABLE,
)
from farmd.base.findings.finding import Finding
from farmd.host.log_lines import is_loopback, parse_line
from farmd.model.cluster.buckets import BUCKETS
from farmd.model.measured.traffic import Outcomes

TAIL_BYTES = 16 << 10
TAIL_LINES = 48
"""One call takes only the newest lines, so its cost does not grow with the traffic."""
STRANGE_LINES = 20
"""So many lines in a row that are not understood are a finding. A log may have other messages between its requests."""
_BAD = frozenset(range(500, 600)) - {501, 505}
"""Any client can get those two from a healthy server, with an unknown method or version."""


class AccessLog:
    """One log, followed by its name. Only `read` touches the disk: call it in a thread."""

    def __init__(self, path: Path, own_addresses: Collection[bytes] = ()) -> None:
        """Set up following the log at `path`. Requests from `own_addresses` (packed) are checks, and do not count."""
        self.path = path
        self.requests = 0.0
        self.errors = 0.0
        """Both count the clients' lines so far. Those that `read` has skipped are taken to be like the others."""
        self._own_addresses = own_addresses
        self._new_bytes = 0
        self.finding: Finding | None = None
        """Why the log was of no use at the last `read`. One that is missing or empty has no finding."""
        self._file: FileIO | None = None
        self._offset = 0
        self._is_following = False
        """The last `read` saw what was at the path, so another file there has only new lines."""
        self._strange_lines = 0

    def read(self) -> Outcomes:
        """Read the log's newest lines, and return the clients with good and with bad answers since the last call.

        Both are bit masks, in which a client's bit is a hash of its address, not its bucket in the filter. The first
        call only finds the end of the log. Also updates `requests`, `errors` and `finding`.
        """
        lines: list[str] = []
        self._new_bytes = 0
        try:
            lines += self._new_lines()  # Before the name is looked up: a rotated file may have got last lines.
            self.finding = self._follow_name()
            lines = lines or self._new_lines()
        except OSError as error:
            self.finding = ACCESS_LOG_UNREADABLE(path=str(self.path), cause=reason(error))
        self._is_following = True
        outcomes = self._outcomes(lines)
        if self.finding is not None:
            self.close()
        elif self._strange_lines >= STRANGE_LINES:
            self.finding = ACCESS_LOG_NOT_UNDERSTOOD(path=str(self.path))
        return outcomes

    def close(self) -> None:
        """Close the log file. Another `read` would start at its end."""
        self._release()
        self._is_following = False

    def _release(self) -> None:
        if self._file is not None:
            with suppress(OSError):
                self._file.close()
        self._file = None

    def _follow_name(self) -> Finding | None:
        """Switch to the file that has the log's name now, as after a rotation.

        Returns a finding if that is no regular file, else None.

        The switch waits until the new file has lines: until then the server writes the old one.
        """
        current = None if self._file is None else os.fstat(self._file.fileno())
        if current is not None and not current.st_nlink:  # Or its space would never be freed.
            self._release()
            current = None
        # O_PATH opens no FIFO or device.
        with suppress(FileNotFoundError), scoped(os.open(self.path, os.O_PATH)) as handle:
            named = os.fstat(handle)
            if not stat.S_ISREG(named.st_mode):
                return ACCESS_LOG_NOT_A_FILE(path=str(self.path))
            if named.st_size:
                if current is None or not os.path.samestat(named, current):
                    self._release()
                    self._file = FileIO(os.open(through(handle), os.O_RDONLY | os.O_NONBLOCK))
                    self._offset = 0 if self._is_following else named.st_size
                return None
        self._strange_lines = 0
        return None

    def _new_lines(self) -> list[str]:
        """Return the newest whole lines after the offset, at most `TAIL_LINES`, and move the offset behind them."""
        if self._file is None:
            return []
        fd = self._file.fileno()
        size = os.fstat(fd).st_size
        if size < self._offset:
            self._offset = 0
        if size == self._offset:
            return []
        # A line counts only with the line end before it: a piece of one may begin with a client's text.
        start = max(0, self._offset - 1, size - TAIL_BYTES)
        text = os.pread(fd, size - start, start).decode("latin-1")
        is_from_top = start == self._offset == 0
        if "\n" in text:
            end = start + text.rindex("\n") + 1
            self._new_bytes += end - self._offset
            self._offset = end
        elif len(text) == TAIL_BYTES:
            self._offset = size
            self._strange_lines += 1
        return ("\n" + text if is_from_top else text).rsplit("\n", TAIL_LINES + 1)[1:-1]

    def _outcomes(self, lines: list[str]) -> Outcomes:
        """Parse the log `lines`, add them to the counters, and return which clients got good and bad answers."""
        good = 0
        bad = 0
        weight = self._new_bytes / max(1, sum(len(line) + 1 for line in lines))
        for line in lines:
            if (request := parse_line(line)) is None:
                self._strange_lines += bool(line.strip())
                continue
            self._strange_lines = 0
            address, status = request
            if is_loopback(address) or address in self._own_addresses:
                continue
            self.requests += weight
            bit = 1 << (zlib.crc32(address) % BUCKETS)
            if status in _BAD:
                bad |= bit
                self.errors += weight
            else:
                good |= bit
        return Outcomes(good, bad)
