# SPDX-License-Identifier: Apache-2.0
"""Writes one line for each event to standard error, in logfmt. Systemd or the lab keeps these lines."""

from __future__ import annotations

import logging
import os
import select
import sys
from contextlib import suppress

from farmd.base.clock import utc_text
from farmd.base.privacy import hide_private
from farmd.base.terminal import printable

_GAP, _END = b" [...] ", b'"\n'
_MOST_BYTES = select.PIPE_BUF - len(_END)
"""A pipe that is ready takes such a line at once."""


class _ToLog(logging.Handler):
    """A `logging` handler that passes the warnings of libraries to `log`."""

    def __init__(self, node: str) -> None:
        super().__init__(logging.WARNING)
        self._node = node

    def emit(self, record: logging.LogRecord) -> None:
        """Write the `logging` record as one of farmd's log lines."""
        log(self._node, record.name, self.format(record))


def log_libraries(node: str) -> None:
    """Route the warnings of Python's `logging` to `log`. Its own handlers would block on a reader that hangs."""
    logging.lastResort = _ToLog(node)


def log(node: str, event: str, text: str) -> None:
    """Write one log line with `text` about `node` to standard error. `event` is a stable name to search for.

    Never fails, and never waits for a reader: if the disk is full, the terminal closed or the reader hangs, the line is
    lost. If standard error is a file, the call waits for that file's disk.
    """
    quoted = hide_private(printable(text)).replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n")
    line = f'{utc_text()} node={node} event={event} "{quoted}'.encode(errors="replace")
    # AttributeError: standard error was closed before we started.
    with suppress(OSError, ValueError, AttributeError):
        target = sys.stderr.fileno()
        ready = select.poll()
        ready.register(target, select.POLLOUT)
        if ready.poll(0):
            os.write(target, _without_middle(line, _MOST_BYTES) + _END)


def _without_middle(line: bytes, most_bytes: int) -> bytes:
    """Shorten `line` to `most_bytes`, and keep its end: there a traceback has the error and its place."""
    if len(line) <= most_bytes:
        return line
    half = (most_bytes - len(_GAP)) // 2
    # The cuts may split an escape or a character. What is left of those goes, too.
    return (line[:half].rstrip(b"\\") + _GAP + line[-half:].lstrip(b'\\"')).decode(errors="ignore").encode()
