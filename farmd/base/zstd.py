# SPDX-License-Identifier: Apache-2.0
"""Decompresses Zstandard with libzstd, which systemd, dpkg and rpm need too. Python has a module only from 3.14 on."""

from __future__ import annotations

import ctypes
import io
from typing import IO, TYPE_CHECKING

from farmd.base.libc import load_library

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

_PIECE_BYTES = 128 << 10


class _Buffer(ctypes.Structure):
    """`ZSTD_inBuffer` and `ZSTD_outBuffer` of <zstd.h>."""

    _fields_ = (("data", ctypes.c_char_p), ("size", ctypes.c_size_t), ("position", ctypes.c_size_t))


class ZstdReader(io.RawIOBase):
    """The decompressed bytes of `source`. Like `gzip`, it raises EOFError for a cut, and OSError for damage."""

    _context = None

    def __init__(self, source: IO[bytes]) -> None:
        """Prepare to decompress the Zstandard stream `source`. Raises OSError if libzstd cannot be loaded."""
        self._library = library = load_library("libzstd.so.1")
        library.ZSTD_createDStream.restype = ctypes.c_void_p
        library.ZSTD_decompressStream.restype = ctypes.c_size_t
        library.ZSTD_getErrorName.restype = ctypes.c_char_p
        if not (context := library.ZSTD_createDStream()):
            raise MemoryError
        self._context = ctypes.c_void_p(context)
        self._source = source
        self._input = _Buffer()
        self._is_in_frame = False

    def readable(self) -> bool:
        """Return True, so that buffered readers accept this stream."""
        return True

    def readinto(self, buffer: WriteableBuffer) -> int:
        """Decompress into `buffer`, and return the number of bytes. 0 is the end."""
        room = (ctypes.c_char * memoryview(buffer).nbytes).from_buffer(buffer)
        output = _Buffer(ctypes.addressof(room), len(room), 0)
        while output.size and not output.position:
            if self._input.position == self._input.size:
                piece = self._source.read(_PIECE_BYTES)
                self._input = _Buffer(piece, len(piece), 0)
            if not self._input.size and not self._is_in_frame:
                break
            self._decompress(output)  # Also without input: the library may hold output that had no room.
            if not self._input.size and not output.position and self._is_in_frame:
                raise EOFError("the data ends within a zstd frame")
        return int(output.position)

    def _decompress(self, output: _Buffer) -> None:
        """Decompress pending input into `output`, and record whether a frame is unfinished. Raises
        OSError for damage.
        """
        library = self._library
        result = library.ZSTD_decompressStream(self._context, ctypes.byref(output), ctypes.byref(self._input))
        if library.ZSTD_isError(ctypes.c_size_t(result)):
            raise OSError(f"zstd: {library.ZSTD_getErrorName(ctypes.c_size_t(result)).decode()}")
        self._is_in_frame = result != 0

    def close(self) -> None:
        """Free the library's memory. `source` stays open."""
        if self._context is not None:
            self._library.ZSTD_freeDStream(self._context)
            self._context = None
        super().close()
