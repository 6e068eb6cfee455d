# SPDX-License-Identifier: Apache-2.0
"""The checksum engine: compares two directories, and can make the target equal to the source. Calls `cext/checksum/`.

A *run*, or *pass*, has two ends (`ChecksumRun`) and a connection that the caller has made. Both may be on one node.
C does the work, without the GIL. An end may keep a *memo*: a file that notes which files were equal, so that the next
pass need not read those that are unchanged (`memo.h`).

A *copying pass* (`PassMode.COPY`) makes the target equal. While it runs, the target is a mixture of old and new files.
In a resync the caller must record the target as not consistent before that pass, and as consistent only after it.
Nothing else may write to the target during a pass. The source may be in use: a file that changes while it is read is
read again, and reported if it changes each time.

A *repair* is a copying pass over the paths in `Options.only`, while the primary makes applications' changes wait.
The target may stay recorded as consistent during a repair: it gets only contents whose writes have returned on the
primary.
"""

from __future__ import annotations

import errno
import hashlib
import os
import struct
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, fields
from enum import IntEnum
from pathlib import Path
from typing import Any

from farmd._checksum import ffi, lib
from farmd.base import libc
from farmd.base.errors import FarmError
from farmd.base.files.handles import scoped
from farmd.base.findings.catalogue.resync import (
    PASS_CONNECTION_FAILED,
    PASS_FAILED,
    PASS_FAILED_ON_PEER,
    PASS_WITHOUT_DIRECTORY,
)


class PassMode(IntEnum):
    """COPY makes the target equal. VERIFY names what differs. DIFF counts what COPY would send. As in `api.h`."""

    COPY = 0
    VERIFY = 1
    DIFF = 2


class Reads(IntEnum):
    """What a run reads."""

    CONTENTS = 0
    """All files."""
    QUICK = 1
    """Only files that the memos of both ends do not prove unchanged (see `memo.h`)."""


class DifferenceKind(IntEnum):
    """How a name differs; `api.h` explains each."""

    MISSING = 1
    EXTRA = 2
    TYPE = 3
    DATA = 4
    META = 5
    LINKS = 6
    CHANGING = 7
    """The source's file changed each time it was read, so the target's file may mix contents of two moments.

    Or the file could not be read, because a program had a file lease on it (F_SETLEASE).
    """
    UNREADABLE = 8
    """The name was not compared: the source cannot read it, its path is too long, or either end has a mount there."""


PHASES = ("greeting", "comparing directories", "contents", "making durable", "done")
"""The names of `enum checksum_phase` in `api.h`. `PassProgress.phase` is an index into them."""
_PHASE_CONTENTS = PHASES.index("contents")


@dataclass(frozen=True, slots=True)
class Options:
    """The options of one end. The source ignores `mode`, `reads`, `resume` and `probe_bytes`: the target decides.

    But `checksum_pass.ChecksumPass` needs `mode` at both ends, to choose `memo` and `from_disk`.

    - `memo`: a file outside of the tree. The source notes there what it scanned, the target what it found or made
      equal. None: nothing is noted.
    - `only`: compare nothing but these paths (see `recheck`). Not together with a memo.
    - `excluded`: leave these patterns out (`farmd.config.mirror.exclusions`). Both ends must have the same `excluded`
      and `only`.
    - `resume`: skip what an interrupted run has already found equal.
    - `probe_bytes`: with DIFF, how many bytes the source sends to measure the link's speed.
    """

    root: Path
    memo: Path | None = None
    mode: PassMode = PassMode.COPY
    reads: Reads = Reads.CONTENTS
    only: tuple[bytes, ...] | None = None
    threads: int = 2
    timeout_s: float = 30.0
    resume: bool = False
    rate_bytes_s: int = 0
    probe_bytes: int = 0
    excluded: tuple[str, ...] = ()
    from_disk: bool = False
    """Read contents from the disk itself. The page cache would also show data that the disk failed to write."""
    settled_ns: int = 0
    """Every write to the source that began before this `time.time_ns()` has ended.

    0: the run assumes that no write is under way when it begins.
    """
    before: Path | None = None
    """The file with the node's record from before the resync (`ReplicaSnapshot.before`). It need not exist.

    The target empties it, durably, before its first change to the copy: that record no longer describes the copy then.
    """
    keeper: int = 0
    """`Keeper.address` of the undo log that keeps what the target overwrites; 0: none."""
    name: str = ""
    """What errors call the tree, if `root` means nothing to people."""
    memo_scope: int = 0
    """Not 0: `memo` is valid for all runs that give this number, even through different mounts of the file system.

    0: `memo` is valid only through the mount that it was made through. See `api.h`.
    """
    unsynced: bool = False
    """For a target without a memo: do not sync its whole file system at the end. The caller syncs what was written."""


@dataclass(frozen=True, slots=True)
class PassProgress:
    """The counters of one end at one moment; `struct checksum_progress` in `api.h` explains each."""

    phase: int
    files_seen: int
    bytes_hashed: int
    bytes_compared: int
    bytes_to_compare: int
    files_differing: int
    bytes_differing: int
    bytes_sent: int
    bytes_received: int
    dirs_differing: int
    dirs_listed: int
    dirs_done: int
    files_changing: int
    errors: int
    probe_ns: int
    added_to_memo: int
    """How many names this run has added to the memo."""

    @classmethod
    def read(cls, received: Mapping[str, int]) -> PassProgress:
        """Read the counters of another process. That process may run another release, with more or fewer counters."""
        counters = dict(received)  # TypeError or ValueError if a peer's JSON is no mapping. The values are not checked.
        return cls(**{name: counters.get(name, 0) for name in cls.__dataclass_fields__})

    @property
    def share(self) -> float:
        """The target's progress in comparing contents, from 0 to 1, estimated from the directories listed so far."""
        if self.phase < _PHASE_CONTENTS or not self.dirs_listed:
            return 0.0
        if not self.bytes_to_compare:
            return min(1.0, self.dirs_done / self.dirs_differing)
        return min(1.0, self.bytes_compared / self.bytes_to_compare * self.dirs_listed / self.dirs_differing)


@dataclass(frozen=True, slots=True)
class Difference:
    """One name that differs. `path` begins below the compared directory, and is empty for that directory itself."""

    kind: DifferenceKind
    path: bytes
    error: int


_SECRET_BYTES = 192
_DIGEST = struct.Struct(">QQ")
_HEAD = struct.Struct("=III")
_PEER_ERRORS = {errno.EPROTO, errno.ECONNRESET, errno.EPIPE, errno.ETIMEDOUT}
_UNMOUNT = "Unmount what is mounted at or below that path in the standby's copy (`findmnt`), then run it again"
_NEXT_STEPS = {
    errno.ENOSPC: "Free space there, then run it again: what was copied is kept",
    errno.EDQUOT: "Raise the quota, then run it again: what was copied is kept",
    errno.EBUSY: _UNMOUNT,
    errno.EXDEV: _UNMOUNT,
    errno.ENAMETOOLONG: "On the primary, shorten that path to less than 32 KiB, or remove it. Then run it again",
    errno.ECANCELED: "Run it again: what was copied is kept",
    errno.EPROTO: "None of the invalid data was used; make sure that both nodes run the same farmd, then run it again",
}


class ChecksumRun:
    """One end of one run. `source` and `target` block. Other threads may then watch, limit or stop the run."""

    def __init__(self, options: Options) -> None:
        self._options = options
        self._progress = ffi.new("struct checksum_progress *")
        self._progress.rate_bytes_s = options.rate_bytes_s
        self._report = os.fdopen(libc.memfd_create("farmd-findings"), "r+b", buffering=0)
        """The findings. They are kept in memory, because a run must also work while the disk under /tmp is full."""

    def source(self, in_fd: int, out_fd: int) -> PassProgress:
        """Run the sending end of a comparison or copy of two trees, and return its final counters. Raises FarmError.

        It reads from the target on `in_fd`, writes to it on `out_fd`, and blocks until the run is over.
        """
        return self._run(lib.checksum_run_source, in_fd, out_fd)

    def target(self, in_fd: int, out_fd: int) -> PassProgress:
        """Run the receiving end: compare this tree with the source's, or in mode COPY make it equal. Return the
        counters.

        It reads from the source on `in_fd`, writes to it on `out_fd`, and blocks until the run is over. After a
        FarmError the copy may be a mixture; run it again.
        """
        return self._run(lib.checksum_run_target, in_fd, out_fd)

    def progress(self) -> PassProgress:
        """Return the current counters of this end of the comparison or copy. Any thread may call this."""
        return PassProgress(**{field.name: int(getattr(self._progress, field.name)) for field in fields(PassProgress)})

    def stop(self) -> None:
        """Make the run end soon with a FarmError."""
        self._progress.stop = 1

    def limit(self, rate_bytes_s: int, read_bytes_s: int = 0) -> None:
        """Limit a source to sending `rate_bytes_s`, and this end to reading `read_bytes_s` from disk; 0: no limit."""
        self._progress.rate_bytes_s, self._progress.read_bytes_s = rate_bytes_s, read_bytes_s

    def findings(self) -> Iterator[Difference]:
        """Yield the differences found so far, in no order, including those that a copying pass has repaired."""
        fd = self._report.fileno()
        offset = 0
        while len(head := os.pread(fd, _HEAD.size, offset)) == _HEAD.size:
            length, kind, code = _HEAD.unpack(head)
            yield Difference(DifferenceKind(kind), os.pread(fd, length, offset + _HEAD.size), code)
            offset += _HEAD.size + length

    def close(self) -> None:
        """Free the list of differences, after which `findings` cannot be called."""
        self._report.close()

    def _run(self, function: Any, in_fd: int, out_fd: int) -> PassProgress:
        """Run the engine's C `function` with this end's options, and return the final counters. Raises FarmError."""
        options = self._options
        try:
            root = os.open(options.root, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        except OSError as error:
            cause = error.strerror or "it cannot be opened"
            raise PASS_WITHOUT_DIRECTORY.error(path=options.name or options.root, cause=cause) from error
        memo, before = (path and ffi.new("char[]", os.fsencode(path)) for path in (options.memo, options.before))
        only = ffi.from_buffer(b"".join(path + b"\0" for path in options.only or ()))
        wanted = {
            "root_fd": root,
            "in_fd": in_fd,
            "out_fd": out_fd,
            "report_fd": self._report.fileno(),
            "memo_path": memo or ffi.NULL,
            "memo_scope": options.memo_scope,
            "before_path": before or ffi.NULL,
            "keeper": ffi.cast("struct keeper *", options.keeper),
            "excluded": ffi.new("char[]", b"\n".join(map(os.fsencode, options.excluded))),
            "mode": options.mode,
            "reads": options.reads,
            "threads": options.threads,
            "timeout_ms": int(options.timeout_s * 1000),
            "resume": options.resume,
            "probe_bytes": options.probe_bytes,
            "from_disk": options.from_disk,
            "settled_ns": options.settled_ns,
            "only": ffi.NULL if options.only is None else only,
            "only_bytes": len(only),
            "unsynced": options.unsynced,
        }
        failure = ffi.new("struct checksum_error *")
        with scoped(root):
            failed = function(ffi.new("struct checksum_options *", wanted), self._progress, failure)
        if failed:
            raise _error(options.name or str(options.root), failure)
        return self.progress()


def hasher(seed: bytes) -> Callable[[bytes], str]:
    """Return a function that hashes bytes to 32 hexadecimal digits, by the checksum engine's hash keyed with `seed`."""
    secret = hashlib.shake_128(seed).digest(_SECRET_BYTES)
    digest = lib.checksum_digest

    def digest_of(data: bytes) -> str:
        result = digest(secret, data, len(data))
        return _DIGEST.pack(result.high, result.low).hex()

    return digest_of


def _error(subject: str, failure: Any) -> FarmError:
    """Convert the engine's C struct `failure` into a FarmError about the tree `subject`, with a next step."""
    code, text = int(failure.code), os.fsdecode(ffi.string(failure.text))
    step = _NEXT_STEPS.get(code, "Fix that, then run it again: what was copied is kept")
    if failure.is_peers:
        return PASS_FAILED_ON_PEER.error(path=subject, cause=text, remedy=step)
    kind = PASS_CONNECTION_FAILED if code in _PEER_ERRORS else PASS_FAILED
    return kind.error(path=subject, cause=text, remedy=step)
