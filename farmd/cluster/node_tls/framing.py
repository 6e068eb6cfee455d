# SPDX-License-Identifier: Apache-2.0
"""Messages on a byte stream, each with its length in front."""

from __future__ import annotations

from typing import Literal, NamedTuple

HEADER_BYTES = 4


class Framing(NamedTuple):
    """One protocol's byte order, and its longest message."""

    order: Literal["little", "big"]
    most_bytes: int

    def frame(self, data: bytes) -> bytes:
        """Return the message `data` with its length in front."""
        return len(data).to_bytes(HEADER_BYTES, self.order) + data

    def length(self, header: bytes | bytearray) -> int:
        """Return the length of the message that follows `header`. Raises ValueError if it exceeds `most_bytes`."""
        if (length := int.from_bytes(header, self.order)) > self.most_bytes:
            raise ValueError(f"a message of {length} bytes")
        return length
