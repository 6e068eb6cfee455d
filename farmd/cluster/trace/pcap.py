# SPDX-License-Identifier: Apache-2.0
"""Writes heads of frames as a pcap file, with nanoseconds, for tcpdump and Wireshark."""

from __future__ import annotations

import struct
from pathlib import Path

from farmd.base.errors import writing

_MAGIC_NS = 0xA1B23C4D
_ETHERNET = 1


class PcapFile:
    """An open pcap file."""

    def __init__(self, path: Path, head_bytes: int) -> None:
        with writing(f"pcap file {path}", "Name a file in a folder that you may write to"):
            self._file = path.open("wb")
        self._file.write(struct.pack("=IHHiIII", _MAGIC_NS, 2, 4, 0, 0, head_bytes, _ETHERNET))

    def write(self, at_ns: int, head: bytes, length: int) -> None:
        """Add a frame of `length` bytes, received at `at_ns` (CLOCK_REALTIME), of which `head` is the beginning."""
        self._file.write(struct.pack("=IIII", at_ns // 10**9, at_ns % 10**9, len(head), max(length, len(head))) + head)

    def close(self) -> None:
        """Finish the file."""
        self._file.close()
