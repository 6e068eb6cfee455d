# SPDX-License-Identifier: Apache-2.0
"""The compressed formats that farmd reads."""

from __future__ import annotations

import bz2
import gzip
import lzma
import re
import sys
import zlib
from collections.abc import Callable
from typing import IO, Any

if sys.version_info >= (3, 14):
    from compression import zstd
else:
    from backports import zstd

DAMAGE = (OSError, EOFError, zlib.error, lzma.LZMAError, zstd.ZstdError)
"""The exceptions that the decompressors raise for a damaged or truncated file."""
_OPENERS: dict[bytes, Callable[[IO[bytes]], Any]] = {
    rb"\x1f\x8b": gzip.open,
    rb"\xfd7zXZ\0|\x5d\0\0": lzma.open,
    rb"BZh[1-9]": bz2.open,
    rb"\x28\xb5\x2f\xfd|\x50\x2a\x4d\x18": zstd.open,  # pzstd begins with a skippable frame.
}


def decompressor(head: bytes) -> Callable[[IO[bytes]], Any] | None:
    """Return the function that opens a stream which begins with `head`; None if that is not compressed."""
    return next((opener for magic, opener in _OPENERS.items() if re.match(magic, head)), None)
