# SPDX-License-Identifier: Apache-2.0
"""Restores a snapshot of release f4aa1ade, which is a whole tree of files that share their blocks with the replica.

An upgrade may find one beside a half-synced replica. It has a fingerprint, and no undo log.
"""

from __future__ import annotations

import hashlib
import itertools
import os
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

from farmd.base.phrases import counted
from farmd.findings.catalogue.replica import SEE_LOG, SNAPSHOT_INCOMPLETE
from farmd.trees.checksum import ChecksumRun, Options, PassMode
from farmd.trees.undo.file import damaged
from farmd.trees.walk import walk


def check_copies(places: list[Path], fingerprint: Path) -> None:
    """Raise OSError if anything in `places` has changed. Reads no contents: every change of a file sets its ctime."""
    digest = hashlib.blake2b()
    for place in places:
        for path, about in itertools.chain([("", place.lstat())], walk(place)):
            facts = about.st_ino, about.st_mode, about.st_size, about.st_mtime_ns, about.st_ctime_ns
            digest.update(os.fsencode(f"{path}\0{facts}"))
    if digest.digest() != fingerprint.read_bytes():
        raise damaged("somebody has changed it")


def restore_copy(source: Path, target: Path, excluded: tuple[str, ...]) -> None:
    """Make `target` equal to `source` with the checksum engine. Excluded files stay. Raises FarmError."""
    sender, receiver = (ChecksumRun(Options(root, mode=PassMode.COPY, excluded=excluded)) for root in (source, target))
    ours, theirs = socket.socketpair()

    def send() -> None:
        try:
            sender.source(ours.fileno(), ours.fileno())
        finally:
            ours.shutdown(socket.SHUT_RDWR)

    with closing(sender), closing(receiver), ours, theirs, ThreadPoolExecutor(1) as other:
        sending = other.submit(send)
        counters = receiver.target(theirs.fileno(), theirs.fileno())
        sending.result()
    if counters.errors:
        names = counted(counters.errors, "file or folder", "files or folders")
        cause = f"{names} could not be restored from the snapshot"
        raise SNAPSHOT_INCOMPLETE.error(path=str(target), cause=cause, remedy=SEE_LOG)
