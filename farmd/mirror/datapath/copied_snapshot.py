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

from farmd.base.findings.catalogue.replica import SEE_LOG, SNAPSHOT_INCOMPLETE
from farmd.base.phrases import counted
from farmd.files.copying.checksum import ChecksumRun, Options, PassMode
from farmd.files.copying.undo.file import damaged
from farmd.files.copying.walk import walk


def check_copies(places: list[Path], fingerprint: Path) -> None:
    """Raise OSError if the snapshot's files in `places` no longer match the digest in the file `fingerprint`.

    Reads no contents: every change of a file sets its ctime.
    """
    digest = hashlib.blake2b()
    for place in places:
        for path, file_stat in itertools.chain([("", place.lstat())], walk(place)):
            facts = file_stat.st_ino, file_stat.st_mode, file_stat.st_size, file_stat.st_mtime_ns, file_stat.st_ctime_ns
            digest.update(os.fsencode(f"{path}\0{facts}"))
    if digest.digest() != fingerprint.read_bytes():
        raise damaged("somebody has changed it")


def restore_copy(source: Path, target: Path, excluded: tuple[str, ...]) -> None:
    """Make the directory `target` equal to `source` with the checksum engine. Raises FarmError.

    Files that match `excluded` stay as they are.
    """
    sender, receiver = (ChecksumRun(Options(root, mode=PassMode.COPY, excluded=excluded)) for root in (source, target))
    ours, theirs = socket.socketpair()

    def send() -> None:
        """Run the sending side of the copy, and then shut its socket down so that the receiver ends."""
        try:
            sender.source(ours.fileno(), ours.fileno())
        finally:
            ours.shutdown(socket.SHUT_RDWR)

    with closing(sender), closing(receiver), ours, theirs, ThreadPoolExecutor(1) as executor:
        sending = executor.submit(send)
        counters = receiver.target(theirs.fileno(), theirs.fileno())
        sending.result()
    if counters.errors:
        names = counted(counters.errors, "file or folder", "files or folders")
        cause = f"{names} could not be restored from the snapshot"
        raise SNAPSHOT_INCOMPLETE.error(path=str(target), cause=cause, remedy=SEE_LOG)
