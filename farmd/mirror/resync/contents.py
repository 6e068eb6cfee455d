# SPDX-License-Identifier: Apache-2.0
"""Sends contents of files in a resync from the log. Blocks that may be equal are compared by digests first."""

from __future__ import annotations

import errno
import operator
import os
import stat
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

from farmd.base.files import handles
from farmd.files.copying import attributes, beneath
from farmd.files.copying.native import DIGEST_BYTES, digest_blocks
from farmd.mirror.activitylog import ranges as ranges_of
from farmd.mirror.activitylog.extents import BLOCK_BYTES
from farmd.mirror.activitylog.ranges import Range
from farmd.mirror.resync.frames import CHUNK_BYTES, INLINE_BYTES, FieldsOf, FrameSocket, Op

_ASK_BYTES = 64 << 20
"""One request asks for the digests of at most this many bytes of a file."""
_MOST_OPEN_ASKS = 4
"""At most this many requests for digests may be unanswered.

Their answers, about 16 KiB each, must fit into the sockets' buffers. Otherwise: 1. the target blocks while it sends
answers; 2. the primary blocks while it sends data, and neither node reads.
"""
_ZEROS = bytes(CHUNK_BYTES)


@dataclass(slots=True)
class _Ask:
    """A request for the target's digests of `ranges`. `fd`, `st` and `holes` describe the primary's own file."""

    path: bytes
    fd: int
    st: os.stat_result
    ranges: list[Range]
    holes: list[Range]
    may_make_anew: bool


class FileSender:
    """Sends contents for one round (see `round`). After each DATA or INLINE frame, `paced` gets its number of bytes.

    `missing_there` gets the path of a file that the target lacks, although the log says that it has the file.
    """

    def __init__(
        self, root: int, link: FrameSocket, paced: Callable[[int], None], missing_there: Callable[[bytes], None]
    ) -> None:
        """Prepare to send files from below the directory descriptor `root` over `link`.

        `paced` is called with the size of each piece sent, and may wait. `missing_there` is called with the path of a
        file that the peer unexpectedly lacks.
        """
        self._root, self._link, self._paced, self._missing_there = root, link, paced, missing_there
        self._asks: deque[_Ask] = deque()
        self.sent: set[bytes] = set()
        """The paths of the files whose contents or attributes were sent."""
        self.content_bytes = 0

    def send_whole(self, path: bytes, fd: int, st: os.stat_result) -> None:
        """Send the peer the whole file `path`, whose descriptor is `fd` and whose status is `st`.

        A file over `INLINE_BYTES` is first compared by digests, and may be complete only after `finish`. Raises
        PeerError or OSError.
        """
        if st.st_size > INLINE_BYTES:
            self.send_differing(path, [(0, st.st_size)])
            return
        with _for_reading(fd) as readable:
            data = b""  # A read ends early before a bad block. Only the next read reports the error.
            while len(data) < INLINE_BYTES and (more := os.pread(readable, INLINE_BYTES - len(data), len(data))):
                data += more
        self._link.send(Op.INLINE, {"p": path.hex(), "n": st.st_nlink, "a": attributes.read(fd, st)}, data)
        self.sent.add(path)
        self._count(len(data))

    def send_ranges(self, path: bytes, file: int, ranges: list[Range]) -> None:
        """Send the peer the attributes of the file `path` and its (offset, length) `ranges`, without comparing first.

        `file` is the file's O_PATH descriptor. Raises PeerError or OSError.
        """
        with _for_reading(file) as fd:
            self._send_file_header(path, fd, os.fstat(fd))
            for offset, length in ranges:
                self._send_range(fd, offset, length)
            self._link.send(Op.END)

    def send_differing(self, path: bytes, ranges: list[Range], *, may_make_anew: bool = True) -> None:
        """Ask the target for digests of the `ranges` of `path`. When the answer is read, the blocks that differ are
        sent.

        Without ranges, only the sizes are compared. If they differ, `missing_there` gets the path. But if the primary's
        file is empty, the target just truncates its file.

        With `may_make_anew`, the target makes a new, empty file if it lacks the file, or if its file has more names
        (hard links) than the primary's. The caller must then give ranges that cover the file, and send the file's other
        names: the target checks neither. Without `may_make_anew`, the target reports the file as missing if it lacks
        the file, or if the two files differ in their number of names.

        Nothing is sent if no regular file is at `path` now. The log names that change, so the next round sends it.
        """
        with beneath.opened(self._root, path, os.O_RDONLY | os.O_NONBLOCK, also=(errno.ENXIO,)) as fd:
            if fd is None or not stat.S_ISREG(os.fstat(fd).st_mode):
                return
            for data, holes in ranges_of.split_data_and_holes(fd, ranges, _ASK_BYTES):
                st = os.fstat(fd)
                self._asks.append(_Ask(path, os.dup(fd), st, data, holes, may_make_anew))
                self._link.send(Op.ASK, {"p": path.hex(), "n": st.st_nlink, "r": data, "whole": may_make_anew})
                if len(self._asks) >= _MOST_OPEN_ASKS:
                    self._use_answer()

    def _use_answer(self) -> None:
        """Read the target's digests for the oldest open request, and send the blocks and holes that differ."""
        ask = self._asks.popleft()
        with handles.scoped(ask.fd):
            meta, peer_digests = self._link.answer()
            if meta.get("missing"):
                self._missing_there(ask.path)
                return
            with FieldsOf("an answer"):
                size, digests = meta["size"], _by_range(ask.ranges, meta["counts"], peer_digests)
            if not (ask.ranges or ask.holes) and ask.st.st_size != size and ask.st.st_size:
                self._missing_there(ask.path)
                return
            self._send_file_header(ask.path, ask.fd, ask.st, may_make_anew=ask.may_make_anew)
            for offset, length in ask.holes:
                self._link.send(Op.ZERO, {"o": offset, "l": length})
            for (offset, length), range_digests in zip(ask.ranges, digests, strict=True):
                self._send_if_differing(ask.fd, offset, length, range_digests)
            self._link.send(Op.END)

    def _send_if_differing(self, fd: int, offset: int, length: int, theirs: bytes) -> None:
        """Send those blocks of a range of `fd` whose digests differ from the target's digests, `theirs`."""
        blocks = -(-length // BLOCK_BYTES)
        ours = digest_blocks(fd, offset, blocks, BLOCK_BYTES)
        if ours == theirs:
            return
        places = (slice(at, at + DIGEST_BYTES) for at in range(0, len(ours), DIGEST_BYTES))
        for start, end in ranges_of.runs(number for number, at in enumerate(places) if ours[at] != theirs[at]):
            self._send_range(fd, offset + start * BLOCK_BYTES, min(end * BLOCK_BYTES, length) - start * BLOCK_BYTES)

    def finish(self) -> None:
        """Read the peer's answers to all outstanding requests for digests, and send the blocks that differ.

        Raises PeerError, OSError or MustCompareAll.
        """
        while self._asks:
            self._use_answer()

    def close(self) -> None:
        """Close the files that unanswered requests have open."""
        for ask in self._asks:
            os.close(ask.fd)
        self._asks.clear()

    def _send_file_header(self, path: bytes, fd: int, st: os.stat_result, *, may_make_anew: bool = False) -> None:
        """Send the FILE frame with the size and attributes of `path`, whose descriptor is `fd` and status `st`.

        Frames with the contents follow. With `may_make_anew`, the peer creates the file if it lacks it, or if its file
        has more hard links.
        """
        meta = {
            "p": path.hex(),
            "n": st.st_nlink,
            "size": st.st_size,
            "a": attributes.read(fd, st),
            "whole": may_make_anew,
        }
        self._link.send(Op.FILE, meta)
        self.sent.add(path)

    def _send_range(self, fd: int, offset: int, length: int) -> None:
        """Send `length` bytes of `fd` from `offset` in DATA frames, and chunks of zeros as ZERO frames."""
        while length:
            data = os.pread(fd, min(length, CHUNK_BYTES), offset)
            if not data:
                return
            if len(data) >= BLOCK_BYTES and data == _ZEROS[: len(data)]:
                self._link.send(Op.ZERO, {"o": offset, "l": len(data)})
            else:
                self._link.send(Op.DATA, {"o": offset}, data)
                self._count(len(data))
            offset, length = offset + len(data), length - len(data)

    def _count(self, size: int) -> None:
        """Count `size` bytes of contents as sent, and wait as the rate limit demands."""
        self.content_bytes += size
        self._paced(size)


def _for_reading(file: int) -> handles.OpenFd[int]:
    """Reopen the O_PATH descriptor `file` for reading. Its path is not used: it may lead to a FIFO by now."""
    return handles.scoped(os.open(handles.through(file), os.O_RDONLY | os.O_CLOEXEC))


def _by_range(ranges: list[Range], counts: list[int], digests: bytes) -> list[bytes]:
    """Split the target's `digests` into those of each range, by `counts`. Raises TypeError or ValueError if invalid."""
    per_range = []
    for _, count in zip(ranges, counts, strict=True):
        size = DIGEST_BYTES * operator.index(count)
        per_range.append(digests[:size])
        digests = digests[size:]
    return per_range
