# SPDX-License-Identifier: Apache-2.0
"""One pass of the checksum engine between the nodes, over TLS if there are keys."""

from __future__ import annotations

import contextlib
import itertools
import socket
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from typing import TypeVar

from farmd.cluster.node_tls.keys import Keys
from farmd.cluster.node_tls.tls import pumped
from farmd.files.copying.checksum import ChecksumRun, Difference, Options, PassMode, PassProgress

MAX_FINDINGS = 20_000
MAX_FINDING_BYTES = 2 << 20
"""How many findings a report has at most, and how many bytes their paths have together."""
_PART_BYTES = 64 * 1024
"""Bytes of paths in one message."""
_BESIDE_PATH_BYTES = 16
"""How many bytes `in_parts` counts for each item in addition to its path."""
_Item = TypeVar("_Item")


class ChecksumPass(ChecksumRun):
    """One end of one pass over a connection to the peer. Call `run` once."""

    def __init__(self, options: Options) -> None:
        """Set up one node's end of a checksum comparison or copy with `options`.

        A verify, or a run over `options.only`, reads the disk and not the page cache. Only a copy of the whole tree may
        skip files that were equal last time.
        """
        only, from_disk = options.only is not None, options.from_disk
        copies_all = options.mode is PassMode.COPY and not only
        super().__init__(
            replace(
                options,
                # Only a copying pass over the whole tree may use and replace the memo (the file that notes which files
                # were equal: see `checksum`).
                memo=options.memo if copies_all else None,
                # With `from_disk` do not resume: an interrupted pass may have found data equal that never reached the
                # disk. For the same reason the caller must give `Reads.CONTENTS`.
                resume=copies_all and not from_disk,
                from_disk=from_disk or only or options.mode is PassMode.VERIFY,
            )
        )
        self.first_findings: tuple[Difference, ...] = ()
        """The first findings, once `run` has ended."""
        self.more = False
        """The pass had more findings than `first_findings` holds."""

    def run(self, sock: socket.socket, *, source: bool, keys: Keys | None, peer: str) -> PassProgress:
        """Compare or copy with the other node over `sock`, close `sock`, and return the counters.

        `source` says that this is the sending side. With `keys`, the connection uses TLS, and the other node's
        certificate must have the name `peer`. The differences are left in `found`. Blocks until the end, or until
        `stop`. Raises FarmError.
        """
        sock.setblocking(True)
        with contextlib.ExitStack() as stack:
            stack.enter_context(sock)
            plain = stack.enter_context(pumped(sock, keys, peer, server=not source)) if keys else sock
            end = self.source if source else self.target
            try:
                counters = end(plain.fileno(), plain.fileno())
                self.first_findings = tuple(_first_findings(self.findings()))
                self.more = (
                    len(self.first_findings) < counters.files_differing + counters.files_changing + counters.errors
                )
            finally:
                self.close()
        return counters


def _first_findings(findings: Iterator[Difference]) -> Iterator[Difference]:
    room = MAX_FINDING_BYTES
    for finding in itertools.islice(findings, MAX_FINDINGS):
        room -= len(finding.path)
        if room < 0:
            return
        yield finding


def in_parts(items: Iterable[_Item], path_of: Callable[[_Item], bytes]) -> Iterator[list[_Item]]:
    """Split the items into parts that fit a message. `path_of` gives an item's path."""
    part, room = list[_Item](), _PART_BYTES
    for item in items:
        size = len(path_of(item)) + _BESIDE_PATH_BYTES
        if part and size > room:
            yield part
            part, room = [], _PART_BYTES
        part.append(item)
        room -= size
    if part:
        yield part
