# SPDX-License-Identifier: Apache-2.0
"""Histories of a target whose resyncs and rollbacks are cut off again and again. Its old state must come back.

The shipped code runs on real files, because the undo log depends on inodes, links and renames. Each resync or rollback
is a process that ends before a drawn call. Only the power cut is modelled, in its worst form: the tree keeps every
change, while the log loses or garbles any part that was not synced.
"""

from __future__ import annotations

import mmap
import os
import random
import socket
import subprocess
import sys
import threading
import traceback
from collections import Counter
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

from farmd.base.files.handles import scoped
from farmd.files.copying.checksum import Options
from farmd.files.copying.undo import log
from farmd.files.copying.undo.file import LOG_NAME, UndoFile
from farmd.files.copying.undo.keeper import Keeper
from farmd.files.copying.undo.log import UndoLog
from farmd.files.copying.undo.rollback import Rollback
from farmd.mirror.activitylog.activitylog import Batch
from farmd.mirror.resync.deferred import DeferredChanges
from farmd.mirror.resync.frames import FrameSocket, Op
from farmd.mirror.resync.log_target import LogResyncTarget
from farmd.mirror.resync.round import RoundSender, RoundWork
from tests.checksum import rig
from tests.mirror.support.trees import differences
from tests.sim.mirror.ledger import Violation

_CUT = 77
_SIZES = (0, 10, 4096, 5000, 70_000, 200_000)

MUTANTS = {
    "a change does not wait for the log's sync": (UndoLog, "_is_durable", lambda *_: True),
    "contents are not deferred": (DeferredChanges, "make", lambda _, fd, change, **__: change(fd)),
    "a page is kept again after it has changed": (log, "_mark", lambda *_: None),
    "a later resync forgets what the log has": (UndoLog, "_load", lambda self: list(self._file.entries())),
    "what is cut off is not kept": (log, "_data_ranges", lambda *_: []),
    "a file's last name just goes": (UndoLog, "_link_into_attic", lambda *_: True),
}


def scramble(root, dice, count):
    """Make random changes of every kind. Few names are in use, so that one often replaces another."""
    for _ in range(count):
        paths = sorted(root.rglob("*"))
        new = dice.choice([root, *(each for each in paths if each.is_dir())]) / dice.choice("abcdef")
        file = dice.choice([each for each in paths if each.is_file()] or [root / "file"])
        any_path = dice.choice(paths or [new])
        write = partial(_write, dice.randbytes(dice.choice(_SIZES)), dice.choice(_SIZES))
        changes = [
            *[partial(write, new), partial(write, file), new.mkdir, partial(any_path.rename, new)] * 3,
            *[partial(os.truncate, file, dice.choice(_SIZES)), any_path.unlink, any_path.rmdir] * 2,
            partial(_write, bytes(140_000), 0, file),
            partial(os.link, any_path, new, follow_symlinks=False),
            partial(new.symlink_to, f"nowhere/{dice.random()}"),
            partial(os.mkfifo, new),
            partial(any_path.chmod, dice.choice((0o700, 0o2755, 0o4711))),
            partial(os.lchown, any_path, dice.randrange(3), dice.randrange(3)),
            partial(os.setxattr, any_path, f"user.{dice.randrange(2)}", dice.randbytes(9)),
            partial(os.removexattr, any_path, "user.0"),
        ]
        with suppress(OSError):
            dice.choice(changes)()


def _write(data, offset, path):
    with scoped(os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW)) as fd:
        os.pwrite(fd, data, offset)


class UndoHistory(ExitStack):
    """A `source`, a `target` with a log, and a copy of their `old` state."""

    def __init__(self, folder, fill, *, has_attic=True):
        super().__init__()
        self.source, self.target, self.old, attic = (folder / name for name in ("source", "target", "old", "attic"))
        self.source.mkdir(parents=True)
        attic.mkdir()
        fill(self.source)
        for copy in (self.target, self.old):
            subprocess.run(["cp", "-a", self.source, copy], check=True)
        if has_attic:  # As after `cp -al`. No link leads out of a replica that is a file system of its own.
            for number, file in enumerate(sorted(filter(Path.is_file, self.target.rglob("*")))[::3]):
                os.link(file, folder / f"outside-{number}")
        self.log = attic / LOG_NAME
        self._has_attic = has_attic
        self._root, self._attic = (self.enter_context(scoped(os.open(each, 0))) for each in (self.target, attic))
        self._file = self.enter_context(scoped(os.open(self.log, os.O_RDWR | os.O_CREAT)))
        log.begin(self._file, self._root, 0)
        self._synced = self.enter_context(mmap.mmap(-1, 8))
        self._note_sync(self._file)

    def _keeper(self):
        keeper = Keeper(print)
        keeper.add(self._root, os.dup(self._file), os.dup(self._attic) if self._has_attic else None)
        self.callback(keeper.close)
        return keeper

    def by_checksums(self):
        rig.run(self.source, self.target, Options(self.target, keeper=self._keeper().address, unsynced=True))

    def by_frames(self, work=None):
        def send():
            with ours, scoped(os.open(self.source, 0)) as root:
                link.receive()
                sender = RoundSender(root, link, Batch(), frozen=True, paced=lambda _: None)
                sender.send(work or RoundWork({b""}))
                sender.await_applied()
                link.send(Op.ANSWER)
                link.flush()

        ours, theirs = socket.socketpair()
        theirs.settimeout(60)
        link, far = FrameSocket(ours), FrameSocket(theirs)
        for each in (theirs, link, far):
            self.callback(each.close)
        sending = threading.Thread(target=send)
        sending.start()
        LogResyncTarget(self._root, far, lambda: None, keeper=self._keeper()).run({})
        sending.join()

    def roll_back(self):
        Rollback(self._root, UndoFile(self._file), self._attic).run()

    def _note_sync(self, fd):
        self._synced[:] = os.fstat(fd).st_size.to_bytes(8)

    def is_cut(self, work, calls):
        """Do `work` in a process that dies after so many calls into the kernel. Returns whether it did die."""

        def count(_, event, function):
            nonlocal calls
            calls -= event == "c_call" and function.__module__ == "posix"
            if calls < 0:
                os._exit(_CUT)

        if not (pid := os.fork()):
            try:
                os.fdatasync = self._note_sync
                sys.setprofile(count)
                work()
                os._exit(0)
            finally:
                sys.setprofile(None)
                traceback.print_exc()
                os._exit(1)
        code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        if code not in (0, _CUT):
            raise Violation(f"{work.__name__} fails")
        return code == _CUT

    def lose_power(self, dice):
        synced = int.from_bytes(self._synced[:])
        lost_from = dice.choice((synced, dice.randint(synced, self.log.stat().st_size)))
        if dice.random() < 0.5:
            os.ftruncate(self._file, lost_from)
        else:
            os.pwrite(self._file, bytes(512), lost_from)


def play(folder, seed):
    """Play one history, and count what happened in it. Raises Violation."""
    dice = random.Random(seed)
    counts = Counter()
    with UndoHistory(folder, lambda root: scramble(root, dice, 70), has_attic=seed % 3 > 0) as history:
        works = (history.by_frames, history.by_checksums, history.roll_back)
        for work in (dice.choice(works[:2]), *dice.choices(works, k=4)):
            scramble(history.source, dice, dice.randrange(40))
            is_cut = history.is_cut(work, dice.randrange(dice.choice((200, 600, 2000))))
            counts[work.__name__, is_cut] += 1
            wanted = history.old if work == history.roll_back else history.source
            if not is_cut and (found := differences(wanted, history.target)):
                raise Violation(f"seed {seed}: after {work.__name__}: {found}")
            if dice.random() < 0.7:
                history.lose_power(dice)
        history.is_cut(history.roll_back, sys.maxsize)
        if found := differences(history.old, history.target):
            raise Violation(f"seed {seed}: the old state is not back: {found}")
    return counts
