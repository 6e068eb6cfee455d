# SPDX-License-Identifier: Apache-2.0
"""Both ends of a run in this process, over a socket pair; or through a proxy that may spoil what passes."""

from __future__ import annotations

import os
import socket
import struct
import subprocess
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from farmd.base.errors import FarmError
from farmd.files.copying.checksum import ChecksumRun, Options, PassMode
from tests.checksum.command import Outcome

LONG = bool(os.environ.get("FARMD_CHECKSUM_LONG"))
"""`make mirror` sets it: more seeds, more kills, a fuzzer. Otherwise each property is shown once, in seconds."""

FRAME_SCANNED, FRAME_ENTRIES = 11, 12
"""As in channel.h: the source has walked its tree; the source has listed a directory."""


def run(source: Path, target: Path, options: Options | None = None, memo: Path | None = None) -> Outcome:
    """One whole run; the target's options count. Raises what the target raises."""
    ends = options or Options(target)
    ours, theirs = socket.socketpair()
    with ours, theirs:
        return run_over(source, target, ends, memo, ours, theirs)


def run_over(
    source: Path, target: Path, options: Options, memo: Path | None, ours: socket.socket, theirs: socket.socket
) -> Outcome:
    """The same, over two connected sockets."""

    def named(end: str) -> Path | None:
        return memo.with_name(f"{memo.name}.{end}") if memo else None

    def serve() -> None:
        try:
            giving.source(theirs.fileno(), theirs.fileno())
        except FarmError as error:
            failures.append(error)

    failures: list[FarmError] = []
    giving = ChecksumRun(replace(options, root=source, memo=named("source")))
    taking = ChecksumRun(replace(options, root=target, memo=named("target")))
    thread = threading.Thread(target=serve)
    thread.start()
    try:
        progress = taking.target(ours.fileno(), ours.fileno())
        found = tuple(taking.findings())
    finally:
        ours.shutdown(socket.SHUT_WR)
        thread.join()
        taking.close()
        giving.close()
    assert failures == []
    return Outcome(options.mode, progress, found)


def verify(source: Path, target: Path) -> set[tuple[str, bytes]]:
    """What our own comparison finds."""
    outcome = run(source, target, Options(target, mode=PassMode.VERIFY))
    return {(one.kind.name, one.path) for one in outcome.findings}


@contextmanager
def proxied(spoil: Callable[[int, bytes], bytes]) -> Iterator[tuple[socket.socket, socket.socket]]:
    """Target's and source's sockets; what the source sends passes `spoil(offset, data)`."""
    ours, left = socket.socketpair()
    right, theirs = socket.socketpair()

    def forward(reading: socket.socket, writing: socket.socket, change: Callable[[int, bytes], bytes]) -> None:
        offset = 0
        try:
            while data := reading.recv(65536):
                writing.sendall(change(offset, data))
                offset += len(data)
            writing.shutdown(socket.SHUT_WR)
        except OSError:
            pass  # one end has given up: the other hears it as a closed connection

    threads = [
        threading.Thread(target=forward, args=(right, left, spoil)),
        threading.Thread(target=forward, args=(left, right, lambda _offset, data: data)),
    ]
    for thread in threads:
        thread.start()
    try:
        with ours, theirs:
            yield ours, theirs
    finally:
        for one in (left, right):
            one.shutdown(socket.SHUT_RDWR) if one.fileno() >= 0 else None
        for thread in threads:
            thread.join()
        left.close()
        right.close()


def before_frame(kind: int, number: int, action: Callable[[], object]) -> Callable[[int, bytes], bytes]:
    """For `proxied`: calls `action` when the source has sent so many frames of a kind, before the target has them."""
    head, unread, kinds = struct.Struct("<IB11x"), bytearray(), list[int]()

    def watch(_offset: int, data: bytes) -> bytes:
        unread.extend(data)
        while len(unread) >= head.size and len(unread) >= (size := head.size + head.unpack_from(unread)[0]):
            kinds.append(head.unpack_from(unread)[1])
            del unread[:size]
            if kinds[-1] == kind and kinds.count(kind) == number:
                action()
        return data

    return watch


@contextmanager
def disk(folder: Path, megabytes: int, mkfs: Sequence[str] = ("mkfs.ext4", "-I", "256")) -> Iterator[Path]:
    """A small file system of its own."""
    image, mount = folder / "image", folder / "mount"
    mount.mkdir()
    with image.open("wb") as file:
        file.truncate(megabytes << 20)
    subprocess.run([*mkfs, "-q", str(image)], check=True)
    subprocess.run(["mount", "-o", "loop,discard", str(image), str(mount)], check=True)
    try:
        yield mount
    finally:
        subprocess.run(["umount", "-l", str(mount)], check=True)
        image.unlink()


@contextmanager
def tmpfs(folder: Path) -> Iterator[None]:
    """An empty file system in memory, mounted at `folder`."""
    subprocess.run(["mount", "-t", "tmpfs", "none", str(folder)], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", "-l", str(folder)], check=True)


@contextmanager
def meanwhile(work: Callable[[threading.Event], None]) -> Iterator[None]:
    """Run `work` in a thread. It must return once its event is set."""
    over = threading.Event()
    thread = threading.Thread(target=work, args=(over,))
    thread.start()
    try:
        yield
    finally:
        over.set()
        thread.join()


def empty_pair(folder: Path) -> tuple[Path, Path]:
    """A new source and a new target in `folder`."""
    for name in ("source", "target"):
        (folder / name).mkdir()
    return folder / "source", folder / "target"
