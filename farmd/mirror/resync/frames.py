# SPDX-License-Identifier: Apache-2.0
"""The frames that the two nodes exchange in a resync from the log. Each has a kind, a JSON object and raw bytes.

Paths are hexadecimal, because names may have any bytes. A frame describes a state, not a change: "this file has these
contents". So an interrupted resync can simply be done again.

Short keys in the JSON objects: `p` is a path, `n` a file's number of names (hard links), `a` its attributes
(`attributes.read`), `o` an offset, `l` a length, and `r` a list of ranges.
"""

from __future__ import annotations

import contextlib
import json
import socket
import struct
import time
from enum import IntEnum
from typing import Any

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.agent import PEER_FAILED
from farmd.base.findings.catalogue.resync import (
    FOLDER_TOO_LARGE,
    FRAME_IS_NO_ANSWER,
    FRAME_TOO_LARGE,
    LAST_ROUND_TIMED_OUT,
    PEER_SENT_NONSENSE,
    RESYNC_CONNECTION_LOST,
)

_HEAD = struct.Struct("<BII")
MAX_META = 32 << 20
MAX_DATA = 2 << 20
"""A frame has at most `MAX_META` bytes of JSON, and `MAX_DATA` raw bytes."""
CHUNK_BYTES = 1 << 20
"""A DATA frame has at most this many bytes of a file."""
INLINE_BYTES = 4096
"""`FileSender.send_whole` sends a file up to this size in one frame. For a larger file it first asks for digests."""

_to_json = json.JSONEncoder(separators=(",", ":")).encode
Meta = dict[str, Any]
_INVALID = (KeyError, TypeError, ValueError, RecursionError)

WRITE_LESS = (
    "let programs write less for a while. For a mirror without a module you can also raise freeze_s in the primary's "
    "mirror.toml; the new value applies after `mirror stop`, `mirror start` and `node promote` there"
)
"""The next step for the administrator if changes would have to stay frozen for longer than `freeze_s`."""


class Op(IntEnum):
    """The kinds of frames. The target sends BITMAP, ANSWER and FAILED. The primary sends all others, and one ANSWER."""

    BITMAP = 1
    """Target: what its own log names. The first frame of all."""
    REMOVE = 2
    """There is nothing at this path."""
    FOLDER = 3
    """This path is a directory. `names`, if given: all names in it. The target removes other names, unless excluded.

    A target that lacks the directory makes it. With `expected`, the target reports it as missing instead.

    With `soon`, the frame is only a hint for the target's undo log: a list of directories, each with the names in it
    that may change, or with null for any.
    """
    SPECIAL = 4
    """A symlink, FIFO, socket or device."""
    INLINE = 5
    """A regular file of at most `INLINE_BYTES`, with its contents."""
    LINK = 6
    """This path is another name of the file `to`."""
    ASK = 7
    """Answer with digests of the blocks in these ranges.

    With `whole`, the target first makes a new, empty file if it has no regular file at the path, or one with more than
    `n` names. FILE has this key, too. `contents` calls it `may_make_anew`.
    """
    FILE = 8
    """Size and attributes of a regular file. The DATA and ZERO frames that follow belong to it."""
    DATA = 9
    """Contents at an offset."""
    ZERO = 10
    """This range reads as zeros."""
    END = 11
    """The contents are complete: set the file's attributes now."""
    META = 12
    """Attributes of a directory. Sent last, because making or removing a name changes the directory's mtime."""
    CONFIRM = 13
    """Answer with the paths at which an expected file was missing, and whether there are `more` than those.

    `durable`: sync the disk first.
    """
    ANSWER = 14
    """Target: the answer to ASK or CONFIRM. From the primary: the resync is over."""
    FAILED = 15
    """Target: it cannot go on; `text` says why."""
    ALL_LINKS = 16
    """All names of the file at this path, sent before its contents.

    If the target's file has further names, the target unlinks this path and makes a new file.
    """


class FrameSocket:
    """Sends and receives frames over a connected, blocking socket. Errors of the network raise PeerError."""

    def __init__(self, sock: socket.socket) -> None:
        self._sock = sock
        self._in = sock.makefile("rb", buffering=1 << 20)
        self._out = bytearray()
        self._end_s: float | None = None
        self.bytes_sent = 0
        self.is_aborted = False

    def send(self, op: Op, meta: Meta | None = None, data: bytes | memoryview = b"") -> None:
        """Send a frame of kind `op` with the JSON object `meta` and the raw `data`.

        Frames are buffered until 64 KiB are gathered or `flush` is called. Raises MustCompareAll if `meta` is too long,
        TimedOut if the time of `limit` is over, and PeerError if the connection is lost.
        """
        if self._end_s is not None and time.monotonic() > self._end_s:
            raise LAST_ROUND_TIMED_OUT.error(within_s=self._sock.gettimeout(), write_less=WRITE_LESS)
        head = _to_json(meta).encode() if meta else b""
        if len(head) > MAX_META:  # a directory with some 300,000 names. The peer would refuse this frame on every try.
            raise FOLDER_TOO_LARGE.error()
        self._out += _HEAD.pack(op, len(head), len(data))
        self._out += head
        self._out += data
        if len(self._out) > 64 * 1024:
            self.flush()

    def flush(self) -> None:
        """Send the frames that were gathered."""
        if self._out:
            out, self._out = self._out, bytearray()
            try:
                self._sock.sendall(out)
            except OSError as error:
                raise _lost(error) from error
            self.bytes_sent += len(out)

    def receive(self) -> tuple[Op, Meta, bytes]:
        """Read the next frame, and return its kind, JSON object and raw bytes. Raises PeerError if
        invalid or cut off.
        """
        kind, meta_bytes, data_bytes = _HEAD.unpack(self._read_exactly(_HEAD.size))
        if meta_bytes > MAX_META or data_bytes > MAX_DATA:
            raise FRAME_TOO_LARGE.error()
        head, data = self._read_exactly(meta_bytes), self._read_exactly(data_bytes)
        with FieldsOf("a frame"):
            meta = json.loads(head) if head else {}
            if not isinstance(meta, dict):
                raise ValueError("not an object")
            return Op(kind), meta, data

    def answer(self) -> tuple[Meta, bytes]:
        """Send the buffered frames, wait for the peer's ANSWER frame, and return its JSON object and raw bytes.

        Raises PeerError; if the peer reports a failure, with the reason that it gives.
        """
        self.flush()
        op, meta, data = self.receive()
        if op is Op.FAILED:
            raise PEER_FAILED.error(cause=str(meta.get("text")))
        if op is not Op.ANSWER:
            raise FRAME_IS_NO_ANSWER.error()
        return meta, data

    def limit(self, seconds: float | None) -> None:
        """Make `send` raise TimedOut once `seconds` from now have passed. None removes the limit.

        A single read or write that waits for `seconds` raises PeerError. This bounds how long a resync freezes changes.
        """
        self._end_s = None if seconds is None else time.monotonic() + seconds
        self._sock.settimeout(seconds)

    def close(self) -> None:
        """Free the read buffer, in the thread that used it. The owner of the socket closes the socket."""
        with contextlib.suppress(OSError, ValueError):
            self._in.close()

    def abort(self) -> None:
        """End the connection from another thread. The thread that waits for the peer gets PeerError."""
        self.is_aborted = True
        with contextlib.suppress(OSError):
            socket.socket.shutdown(self._sock, socket.SHUT_RDWR)

    def _read_exactly(self, size: int) -> bytes:
        """Read exactly `size` bytes from the peer. Raises PeerError if the connection ends first."""
        try:
            data = self._in.read(size) if size else b""
        except (OSError, ValueError) as error:
            raise _lost(error) from error
        if len(data) < size:
            raise _lost("it closed the connection")
        return data


class FieldsOf:
    """A context manager that turns a missing or invalid field into a PeerError. `what` names what the peer sent."""

    __slots__ = ("_what",)

    def __init__(self, what: str) -> None:
        self._what = what

    def __enter__(self) -> None:
        """Enter the block. Only `__exit__` does anything."""

    def __exit__(self, _: object, error: object, __: object) -> None:
        """Raise PEER_SENT_NONSENSE in place of a KeyError, TypeError, ValueError or RecursionError from the block."""
        if isinstance(error, _INVALID):
            raise PEER_SENT_NONSENSE.error(what=self._what, cause=error) from error


def path_from(text: Any, *, root: bool = False) -> bytes:
    """Decode the hexadecimal path `text` from the peer. `root` allows the empty path: the replicated directory itself.

    Raises ValueError or TypeError if the path is malformed, or could lead out of that directory.
    """
    path = bytes.fromhex(text)
    if path == b"" and root:
        return path
    if b"\0" in path or any(part in (b"", b".", b"..") for part in path.split(b"/")):
        raise ValueError("a path that is not below the replicated directory")
    return path


def _lost(why: object) -> FarmError:
    return RESYNC_CONNECTION_LOST.error(cause=why)
