# SPDX-License-Identifier: Apache-2.0
"""Fetches the blobs of a version that this node lacks. Raises OSError and FarmError."""

from __future__ import annotations

import errno
import stat
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator
from itertools import accumulate, islice, pairwise

from farmd.files.shared_paths.peer_calls import FetchBlobs
from farmd.files.shared_paths.version_store.manifest import BLOCK_BYTES, Manifest, ManifestEntry
from farmd.files.shared_paths.version_store.packs import Digest, Packs
from farmd.files.shared_paths.wire import SyncChannel

_BLOBS_PER_CALL = 8192


def fetch(channel: SyncChannel, path: str, new: Manifest, old: Manifest | None, count: Callable[[int], None]) -> None:
    """Fetch the blobs of the manifest `new` that this node lacks over `channel`, and store them in its packs.

    `path` is the shared path. `old` is a version that this node has completely, or None; entries that it shares with
    `new` are skipped. `count` gets the bytes received.
    """
    level = [(new.root, old.root if old else None)]
    while level:
        _fetch_lacking(channel, path, new.packs, (entry.data for entry, _ in level), count)
        deeper: list[tuple[ManifestEntry, ManifestEntry | None]] = []
        blocks = (digest for entry, before in level for digest in _blocks_in(new, entry, before, deeper))
        _fetch_lacking(channel, path, new.packs, blocks, count)
        level = deeper


def _blocks_in(
    version: Manifest,
    entry: ManifestEntry,
    before: ManifestEntry | None,
    deeper: list[tuple[ManifestEntry, ManifestEntry | None]],
) -> Iterator[Digest]:
    """Yield the digests of the blocks of the large file `entry`, or of the changed small files in the directory
    `entry`.

    `before` is the same name's entry in the old version, if any. The directory's changed subdirectories and large files
    are appended to `deeper`, each with its old entry.
    """
    if not entry.is_directory:
        yield from version.blocks(entry)
    old_listing = version.listing(before)
    for name, child in version.listing(entry).items():
        if child == old_listing.get(name):
            continue
        if child.is_directory or child.size > BLOCK_BYTES:
            deeper.append((child, old_listing.get(name)))
        elif stat.S_ISREG(child.mode):
            yield child.data


def _fetch_lacking(
    channel: SyncChannel, path: str, packs: Packs, digests: Iterable[Digest], count: Callable[[int], None]
) -> None:
    """Fetch those of `digests` that `packs` lacks from the peer, and store them. Raises OSError for a bad checksum.

    `path` is the shared path to which they belong. `count` gets the bytes received.
    """
    lacking = (digest for digest in digests if digest not in packs)
    while wanted := set(islice(lacking, _BLOBS_PER_CALL)):
        lengths = channel.ask(FetchBlobs(path, list(wanted)))
        wanted.difference_update(map(packs.put, _receive(channel, lengths, count)))
        if wanted:
            raise OSError(errno.EBADMSG, f"what {channel.peer} has sent does not match its checksums")


def _receive(channel: SyncChannel, lengths: list[int], count: Callable[[int], None]) -> Iterator[bytes]:
    """Read blobs of the given `lengths` from `channel`, and yield each. `count` gets the bytes of each read.

    Small blobs are read together.
    """
    ends = list(accumulate(lengths, initial=0))
    first = 0
    while first < len(lengths):
        start = ends[first]
        last = min(bisect_left(ends, start + BLOCK_BYTES), len(lengths))
        data = channel.read(ends[last] - start)
        count(len(data))
        yield from [data[begin - start : end - start] for begin, end in pairwise(ends[first : last + 1])]
        first = last
