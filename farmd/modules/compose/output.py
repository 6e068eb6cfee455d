# SPDX-License-Identifier: Apache-2.0
"""Copies what a stack's containers write to the unit's output, so that the journal keeps it when they are removed."""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import IO

from farmd.base.terminal import printable
from farmd.modules.compose.engine import ContainerEngine, Described, service_of

_HEADER_BYTES = 8
_LONGEST_LINE = 16 << 10
_LAST_LINES = 200


class ContainerOutput:
    """Follows each run of each container in a thread."""

    def __init__(self, engine: ContainerEngine) -> None:
        self._engine = engine
        self._runs: dict[str, tuple[str, threading.Thread]] = {}
        """By container: when its last known run has started, and the thread that follows it."""
        self._copied_s: dict[str, float] = {}
        """By container: the time up to which its output is copied."""

    def follow(self, containers: Iterable[Described]) -> None:
        """Begin to copy the output of those runs of `containers` that are new."""
        for container in containers:
            started, thread = self._runs.get(container["Id"], ("", None))
            if started != container["State"]["StartedAt"] and not (thread and thread.is_alive()):
                thread = threading.Thread(target=self._copy, args=(container,), daemon=True)
                self._runs[container["Id"]] = container["State"]["StartedAt"], thread
                thread.start()

    def wait(self, within_s: float) -> None:
        """Wait until the output of all ended containers is copied, for at most `within_s`."""
        until_s = time.monotonic() + within_s
        for _, thread in self._runs.values():
            thread.join(max(0.0, until_s - time.monotonic()))

    def _copy(self, container: Described) -> None:
        """Write each new line of `container` behind its service's name, until its run ends."""
        ident, service = container["Id"], service_of(container)
        query = {"follow": 1, "stdout": 1, "stderr": 1, "since": f"{self._copied_s.get(ident, 0):.6f}"}
        # Some logging drivers cannot be read back.
        with suppress(OSError), self._engine.stream(f"/containers/{ident}/logs", "GET", query, timeout_s=None) as log:
            for text in _messages(log, has_terminal=container["Config"].get("Tty", False)):
                for line in text.decode(errors="replace").splitlines():
                    sys.stdout.write(f"{service}: {printable(line)}\n")
                sys.stdout.flush()
        self._copied_s[ident] = time.time()


def last_lines(engine: ContainerEngine, container: Described) -> list[str]:
    """Return the last lines that `container` has written. Raises OSError."""
    query = {"stdout": 1, "stderr": 1, "tail": _LAST_LINES}
    with engine.stream(f"/containers/{container['Id']}/logs", "GET", query) as log:
        text = b"".join(_messages(log, has_terminal=container["Config"].get("Tty", False)))
    return text.decode(errors="replace").strip().splitlines()


def _messages(log: IO[bytes], *, has_terminal: bool) -> Iterator[bytes]:
    """Yield the pieces of a container's `log`. Without a terminal, each has a header that ends in its length."""
    if has_terminal:
        yield from iter(lambda: log.readline(_LONGEST_LINE), b"")
    while header := log.read(_HEADER_BYTES):
        yield log.read(int.from_bytes(header[-4:]))
