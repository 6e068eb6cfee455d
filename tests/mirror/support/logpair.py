# SPDX-License-Identifier: Apache-2.0
"""A primary that keeps an activity log, and a target that gets resyncs from it: real processes, real journal.

What the target gets is applied by a confined process, as on a node."""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from farmd.base.files.handles import scoped
from farmd.files.copying.beneath import handle_of
from farmd.files.copying.native import excludes
from farmd.files.copying.undo.file import LOG_NAME, UndoFile
from farmd.files.copying.undo.log import begin
from farmd.files.copying.undo.rollback import Rollback
from farmd.mirror.activitylog import journal_file
from farmd.mirror.activitylog.extents import Bitmap
from farmd.mirror.activitylog.journal import JournalDamaged
from farmd.mirror.activitylog.log_manager import CHECKPOINT_S
from farmd.mirror.node.local.journal import as_memory_file
from farmd.mirror.resync.log_resync import differences_by_path
from tests.mirror.support.pair import DEADLINE_S, MIRROR, EngineProcess, Pair, connected
from tests.mirror.support.trees import differences
from tests.support.readable import readable


def live_journal(path: Path, mirror: bytes) -> Bitmap:
    """What a journal says while its primary writes to it.

    The reader may find block N still empty, and block N+1 written a moment later. That looks like damage.
    """
    for _ in range(20):
        with suppress(JournalDamaged):
            return journal_file.load(path, mirror)
        time.sleep(0.05)
    return journal_file.load(path, mirror)


class LogPair:
    """`mount` is written to, `backing` is what the primary has and `copy` what the target has."""

    def __init__(
        self,
        freeze_s: float = 60.0,
        rate_bytes_s: int = 0,
        *,
        excluded: tuple[str, ...] = (),
        folder: Path | None = None,
        connect: Callable[[], tuple[socket.socket, socket.socket]] = connected,
    ) -> None:
        """`connect` gives the two ends of a new connection between the nodes."""
        self._pace: dict[str, Any] = {"freeze_s": freeze_s, "rate_bytes_s": rate_bytes_s}
        self._connect, self._excluded = connect, excluded
        # A stream that breaks is a failure of the test, not one that waits for ever for somebody to decide.
        self.pair = Pair(folder, excluded=excluded)
        self.mount, self.backing, self.copy = self.pair.mount, self.pair.backing, self.pair.copy
        self.journal = self.pair.journal
        self.receiver_folder = self.pair.base / "receiver"
        self._attic = self.pair.base / "attic"
        self._has_attic = True

    def __enter__(self) -> LogPair:
        self.receiver_folder.mkdir()
        journal_file.clear(self.journal, MIRROR)
        self.start()
        return self

    @property
    def primary(self) -> EngineProcess:
        return self.pair.primary

    def start(self) -> None:
        """Mount, alone."""
        self.pair.start()

    def begin_fail_back(self, before: Callable[[LogPair], None] | None = None, their_log: Bitmap | None = None) -> None:
        """It goes on in both processes; a new one has been made for the target. `before` the primary hears of it."""
        self.pair.stream_id += 1
        ours, theirs = self._connect()
        stream, far_stream = self._connect()
        order: dict[str, Any] = {"stream_id": self.pair.stream_id, "epoch": 1}
        root = self.begin_target()
        with ours, theirs, stream, far_stream:
            self.pair.secondary.do("receive", far_stream.fileno(), backing=f"/proc/self/fd/{root}", **order)
            self.patch(theirs, root, their_log or Bitmap())
            if before is not None:
                # The target has said what its log has. Without that no failback begins, and nobody waits for its end.
                assert readable([ours], DEADLINE_S)
                before(self)
            self.primary.do("resync", ours.fileno(), stream.fileno(), **order, **self._pace)

    def begin_target(self) -> int:
        """A new, confined process for the target; the directory's descriptor in it."""
        self.pair.secondary.close()
        folders = [os.open(path, os.O_RDONLY | os.O_DIRECTORY) for path in (self.copy, self.receiver_folder)]
        self.pair.secondary = self.new_target(*folders)
        self.pair.secondary.do("confine", root=folders[0], receiver_folder=folders[1], readable=[])
        for fd in folders:
            os.close(fd)
        if self._attic.exists():
            with self._undo_log() as (_, file, attic):
                handle = handle_of(attic) if self._has_attic else b""
                self.pair.secondary.do("use-undo-log", file, root=folders[0], part="", attic=handle.hex())
        return folders[0]

    @contextmanager
    def _undo_log(self) -> Iterator[tuple[int, int, int]]:
        with (
            scoped(os.open(self.copy, os.O_RDONLY)) as root,
            scoped(os.open(self._attic / LOG_NAME, os.O_RDWR | os.O_CREAT)) as file,
            scoped(os.open(self._attic, os.O_RDONLY)) as attic,
        ):
            yield root, file, attic

    def begin_undo_log(self, *, has_attic: bool = True) -> None:
        """Later targets keep the present state of `copy`."""
        self._has_attic = has_attic
        self._attic.mkdir()
        with self._undo_log() as (root, file, _):
            begin(file, root, 0)

    def end_undo_log(self) -> None:
        self.pair.secondary.do("close-undo-logs")
        shutil.rmtree(self._attic)

    def roll_back(self) -> None:
        self.pair.secondary.close()
        with self._undo_log() as (root, file, attic):
            Rollback(root, UndoFile(file), attic).run()

    def new_target(self, *inherited: int) -> EngineProcess:
        """The target's process, not confined yet."""
        return EngineProcess(*inherited)

    def patch(self, theirs: socket.socket, root: int, their_log: Bitmap) -> None:
        """The target takes a failback from `theirs`; "passed" is its last word."""
        order = {"root": root, "token": self.pair.stream_id, "excluded": self._excluded, "keys": None, "peer": ""}
        copy = os.open(self.copy, os.O_RDONLY | os.O_DIRECTORY)
        with os.fdopen(as_memory_file(differences_by_path(copy, their_log))) as bitmap:
            self.pair.secondary.do("receive-resync", theirs.fileno(), bitmap.fileno(), **order)
        os.close(copy)

    def fail_back(self, their_log: Bitmap | None = None) -> dict[str, Any]:
        """Until the target is attached; what it came to. Raises AssertionError with the reason if it failed."""
        self.begin_fail_back(their_log=their_log)
        ended = self.primary.wait_for_any("resync-ended", "resync-failed")
        self.pair.secondary.wait_for("passed")
        assert ended["type"] == "resync-ended", ended["text"]
        return ended

    def await_empty_log(self) -> None:
        """Until both disks have all and the journal says so: at once, not at the next checkpoint's turn."""
        end = time.monotonic() + CHECKPOINT_S / 2
        while self.log().marks or self.log().everything:
            assert time.monotonic() < end, self.log()
            time.sleep(0.05)

    def await_acks(self) -> None:
        """Until the target has everything."""
        self.pair.await_acks()

    def part(self) -> None:
        """The peer is lost, and this node goes on alone."""
        self.primary.do("detach")
        self.primary.do("go-alone")

    def part_in_sync(self) -> None:
        """Make both replicas equal, wait for an empty log, and then lose the peer."""
        self.fail_back()
        self.await_empty_log()
        self.part()

    def kill_primary(self) -> None:
        """As a crash of its process."""
        self.primary.kill()
        self.primary.control.close()
        subprocess.run(["umount", "-l", str(self.mount)], capture_output=True, check=True)
        self.pair.primary = EngineProcess()

    def differences(self) -> list[str]:
        """Between both replicas, as a user of the directories sees them, but for what is excluded."""
        return differences(self.backing, self.copy, skip=lambda path: excludes(self._excluded, path))

    def log(self) -> Bitmap:
        """What the journal says on the disk."""
        return live_journal(self.journal, MIRROR)

    def __exit__(self, *_: object) -> None:
        self.pair.__exit__()
        Path(self.journal).unlink(missing_ok=True)
