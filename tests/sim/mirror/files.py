# SPDX-License-Identifier: Apache-2.0
"""Shows a simulated disk to shipped code as real files, in a scratch directory in memory.

The simulated disk stays the truth, because only it knows what a power loss leaves. Before shipped code goes on, the
files get what the disk shows. After a target has applied a frame, the disk gets what the files hold. Three calls do not
reach the kernel: syncfs syncs the simulated disk, and the two calls for file handles use the handles of the model.

    d/name    a symlink, a small file or a large one, which each change replaces; version 0: nothing
    d/e0      a small file
    d/f0, f1  large files, of which four blocks are in use; version 0: a hole
"""

from __future__ import annotations

import atexit
import errno
import multiprocessing
import os
import shutil
import struct
import tempfile
from collections.abc import Callable
from functools import cache
from pathlib import Path

from greenlet import getcurrent, greenlet

from farmd.base.files import handles
from farmd.files.copying import beneath
from farmd.files.copying.native import punch
from farmd.mirror.activitylog.extents import BLOCK_BYTES, EXTENT_BYTES
from farmd.mirror.resync.round import SMALL_BYTES
from farmd.model.cluster.nodes import NodeId
from tests.sim.mirror.disk import CELLS, DIRECTORY, FILES, NAME, SMALL, Cell, Disk, handle_of_version, is_large
from tests.sim.mirror.ledger import Violation

_PATHS = {DIRECTORY: b"d", SMALL: b"d/e0", FILES[0]: b"d/f0", FILES[1]: b"f1"}
_NAME_PATH = b"d/name"
_SIZES = {SMALL: 8} | dict.fromkeys(FILES, EXTENT_BYTES + 2 * BLOCK_BYTES)
_RANGES = {
    (extent, bit): (extent.number * EXTENT_BYTES + (bit - 1) * BLOCK_BYTES, min(BLOCK_BYTES, _SIZES[extent.handle]))
    for extent, bit in CELLS[1:]
}
"""Offset and length of each cell in its file. A cell holds its version, repeated."""
_VERSION = struct.Struct("<Q")
_NAME_SIZES = (_VERSION.size, SMALL_BYTES + 1, 0)
"""The sizes that a regular file at `d/name` can have. It begins with its version, and the rest is a hole."""
_MEMORY = Path("/dev/shm")


def _prefix() -> str:
    """Names the first process. Not a constant: a pool's worker imports this module before it knows its parent."""
    return f"farmd-sim-{(multiprocessing.parent_process() or multiprocessing.current_process()).pid}-"


@atexit.register
def _remove_scratch() -> None:
    """The first process also removes the directories of its workers, which a pool ends by a signal."""
    if multiprocessing.parent_process() is None:
        for folder in _MEMORY.glob(f"{_prefix()}*"):
            shutil.rmtree(folder)


def pause() -> None:
    """In shipped code: let the simulator take other steps."""
    parent = getcurrent().parent
    assert parent is not None
    parent.switch()


def end(call: greenlet) -> None:
    """End a call that has paused. Its `finally` clauses run, and close its descriptors."""
    if call:
        call.parent = getcurrent()  # The garbage collector may end a crashed node's job inside another call.
        call.throw()


class NodeFiles:
    """The files of one node, and the one call of shipped code that works on them. All histories use it in turn."""

    def __init__(self) -> None:
        self.root = os.open(tempfile.mkdtemp(prefix=_prefix(), dir=_MEMORY), os.O_RDONLY | os.O_DIRECTORY)
        os.mkdir(_PATHS[DIRECTORY], dir_fd=self.root)
        self._fds = {each: os.open(_PATHS[each], os.O_RDWR | os.O_CREAT, 0o600, dir_fd=self.root) for each in _SIZES}
        self._disk = Disk(0)
        self._shown: dict[Cell, int] = {}
        self._call = greenlet()

    def begin(self, disk: Disk, call: Callable[[], object]) -> greenlet:
        """Prepare a call of shipped code, which runs with each `go_on` until its next `pause`. An earlier call ends."""
        end(self._call)
        if disk is not self._disk:  # What another history has left must not change this one.
            self._disk, self._shown = disk, dict.fromkeys(CELLS, 0)
            self._write(NAME, 0)
            for handle, fd in self._fds.items():
                os.ftruncate(fd, 0)
                os.ftruncate(fd, _SIZES[handle])
        self._call = greenlet(call)
        return self._call

    def go_on(self) -> None:
        """Let the call run until it pauses or ends. Raises what it raises."""
        if self._shown != self._disk.content:
            for cell, version in self._disk.content.items():
                if self._shown[cell] != version:
                    self._write(cell, version)
        real = {name: vars(beneath)[name] for name in ("sync_each", "handle_of", "open_by_handle")}
        vars(beneath).update(sync_each=self._sync, handle_of=self._handle_of, open_by_handle=self._open_by_handle)
        try:
            self._call.switch()
        finally:
            vars(beneath).update(real)

    def read_back(self) -> bool:
        """Write to the simulated disk what the call has changed in the files. Returns whether anything has changed."""
        found = {cell: self._read(cell) for cell in CELLS}
        changed = [cell for cell in CELLS if found[cell] != self._shown[cell]]
        for cell in changed:
            self._disk.write(cell, found[cell])
        self._shown = found
        return bool(changed)

    def check_shape(self) -> None:
        """Raises Violation if a resync has removed or replaced a file that the primary has, or changed its size."""
        for handle, fd in self._fds.items():
            st = os.fstat(fd)
            if (st.st_nlink, st.st_size) != (1, _SIZES[handle]):
                raise Violation(f"a resync has damaged {_PATHS[handle].decode()}")

    # ---- cells ----

    def _write(self, cell: Cell, version: int) -> None:
        self._shown[cell] = version
        if cell == NAME:
            self._replace_name(version)
        elif version:
            offset, length = _RANGES[cell]
            os.pwrite(self._fds[cell[0].handle], _VERSION.pack(version) * (length // _VERSION.size), offset)
        else:
            punch(self._fds[cell[0].handle], *_RANGES[cell])

    def _replace_name(self, version: int) -> None:
        beneath.remove_at(self.root, _NAME_PATH)
        if version > 0 and version % 3 == 1:
            os.symlink(b"%d" % version, _NAME_PATH, dir_fd=self.root)
        elif version:
            first, size_number = (version, is_large(version)) if version > 0 else divmod(-version - 1, 3)
            with handles.scoped(os.open(_NAME_PATH, os.O_WRONLY | os.O_CREAT, 0o600, dir_fd=self.root)) as fd:
                os.write(fd, _VERSION.pack(first))
                os.ftruncate(fd, _NAME_SIZES[size_number])

    def _read(self, cell: Cell) -> int:
        if cell == NAME:
            return self._read_name()
        fd, (offset, length) = self._fds[cell[0].handle], _RANGES[cell]
        first = os.pread(fd, _VERSION.size, offset)
        if len(first) < _VERSION.size or first != os.pread(fd, _VERSION.size, offset + length - _VERSION.size):
            raise Violation("a resync has written only a part of a block")
        return int.from_bytes(first, "little")

    def _read_name(self) -> int:
        """The version. A file that a resync has not finished gets a negative one, which says what the file holds."""
        try:
            fd = os.open(_NAME_PATH, os.O_RDONLY | os.O_NOFOLLOW, dir_fd=self.root)
        except OSError as error:
            return int(os.readlink(_NAME_PATH, dir_fd=self.root)) if error.errno == errno.ELOOP else 0
        with handles.scoped(fd):
            first = int.from_bytes(os.read(fd, _VERSION.size), "little")
            size_number = _NAME_SIZES.index(os.fstat(fd).st_size)
        return first if first and size_number == is_large(first) else -(3 * first + size_number) - 1

    # ---- in the place of the kernel ----

    def _sync(self, _: list[int]) -> None:
        self._disk.sync()

    def _handle_of(self, fd: int, _: int = 0) -> bytes:
        st = os.fstat(fd)
        return next(each for each, path in _PATHS.items() if os.path.samestat(st, os.stat(path, dir_fd=self.root)))

    def _open_by_handle(self, root: int, handle: bytes, flags: int) -> int:
        if handle not in _PATHS and handle != handle_of_version(self._shown[NAME]):
            raise OSError(errno.ESTALE, "the file is gone")
        return beneath.open_below(root, _PATHS.get(handle, _NAME_PATH), flags)


@cache
def files_of(node: NodeId) -> NodeFiles:
    """Each process makes them once: making a directory for each history would take longer than the history."""
    return NodeFiles()
