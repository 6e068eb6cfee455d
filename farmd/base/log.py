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


class _ToLog(logging.Handler):
    def __init__(self, node: str) -> None:
        super().__init__(logging.WARNING)
        self._node = node

    def emit(self, record: logging.LogRecord) -> None:
        log(self._node, record.name, self.format(record))


def log_libraries(node: str) -> None:
    """Pass the warnings of `logging` to `log`. Its own handlers would wait for a reader that hangs."""
    logging.lastResort = _ToLog(node)


def log(node: str, event: str, text: str) -> None:
    """Write `text` about `node`; `event` is a stable name that a search can rely on. Private parts are hidden.

    Never fails, and never waits for a reader: if the disk is full, the terminal closed or the reader hangs, the line is
    lost. If standard error is a file, the call waits for that file's disk.
    """
    quoted = hide_private(printable(text)).replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n")
    line = f'{utc_text()} node={node} event={event} "{quoted}"\n'.encode(errors="replace")
    # AttributeError: standard error was closed before we started.
    with suppress(OSError, ValueError, AttributeError):
        target = sys.stderr.fileno()
        ready = select.poll()
        ready.register(target, select.POLLOUT)
        if ready.poll(0):
            # A pipe that is ready takes this much at once.
            os.write(target, line if len(line) <= select.PIPE_BUF else line[: select.PIPE_BUF - 1] + b"\n")
