# SPDX-License-Identifier: Apache-2.0
"""Byte ranges of files: turns the masks of extents into ranges, and finds the holes in them."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterable, Iterator

from farmd.mirror.activitylog.extents import BLOCK_BYTES, BLOCKS_PER_EXTENT, Extent, ExtentKind

Range = tuple[int, int]
"""Offset and length in bytes."""


def split_data_and_holes(
    file: int, ranges: list[Range], limit_bytes: int, block_bytes: int = BLOCK_BYTES
) -> Iterator[tuple[list[Range], list[Range]]]:
    """Split `ranges` of an open file into groups of (ranges with data, holes). Yields at least one group.

    A group has at most `limit_bytes` of data, and holes of any length: a file may be one hole of 16 TiB. Data is
    rounded out to blocks of `block_bytes`. Raises OSError.
    """
    data: list[Range] = []
    holes: list[Range] = []
    room = limit_bytes
    for offset, length in ranges:
        end = offset + length
        while offset < end:
            start, stop = _next_data(file, offset, end, block_bytes)
            if start > offset:
                holes.append((offset, start - offset))
            offset = min(stop, start + room)
            if offset > start:
                data.append((start, offset - start))
                room -= offset - start
            if not room:
                yield data, holes
                data, holes, room = [], [], limit_bytes
    if data or holes or not any(length for _, length in ranges):
        yield data, holes


def _next_data(file: int, offset: int, end: int, block_bytes: int) -> tuple[int, int]:
    """Return the start and end of the next data in the open `file` between `offset` and `end`, skipping holes.

    Both are rounded out to `block_bytes`, but stay within those limits. The result is (end, end) if only a hole
    follows.
    """
    try:
        start = os.lseek(file, offset, os.SEEK_DATA)
        stop = os.lseek(file, start, os.SEEK_HOLE)
    except OSError as error:
        if error.errno != errno.ENXIO:  # ENXIO: only a hole follows, or the file has become shorter
            raise
        return end, end
    first, last = start // block_bytes, -(-stop // block_bytes)
    return min(max(first * block_bytes, offset), end), min(last * block_bytes, end)


def runs(numbers: Iterable[int]) -> list[tuple[int, int]]:
    """Group consecutive `numbers` into runs. Return each run as (first number, last number + 1)."""
    spans: list[tuple[int, int]] = []
    for number in numbers:
        if spans and spans[-1][1] == number:
            spans[-1] = (spans[-1][0], number + 1)
        else:
            spans.append((number, number + 1))
    return spans


def of_masks(masks: dict[Extent, int], extents: list[Extent], size: int) -> list[Range]:
    """Return the byte ranges that `masks` marks in the DATA extents of one file, cut off at the file's `size`."""
    byte_ranges: list[Range] = []
    for extent in sorted(extent for extent in extents if extent.kind is ExtentKind.DATA):
        mask, first = masks.get(extent, 0), extent.number * BLOCKS_PER_EXTENT
        for start, end in runs(block for block in range(mask.bit_length()) if mask >> block & 1):
            offset = (first + start) * BLOCK_BYTES
            length = min((first + end) * BLOCK_BYTES, size) - offset
            if length > 0:
                byte_ranges.append((offset, length))
    return byte_ranges
