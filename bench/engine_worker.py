# SPDX-License-Identifier: Apache-2.0
"""A mirror's child process whose resync from the log can send its rounds through the checksum engine.

Only the sending of a round is replaced. The log, the order of steps, the freeze, the cage and the stream are the
product's. The order `way` chooses for the next resync: `engine` false is the product's own way, and `library` names a
prototype of the engine. A round through the engine knows only regular files that were changed in place.
"""

from __future__ import annotations

import ctypes
import select
import socket
import stat
import struct
from pathlib import Path
from typing import Any

from farmd._checksum import ffi, lib

from farmd.base.files import handles
from farmd.base.net.rpc_format import Message
from farmd.mirror.activitylog import ranges
from farmd.mirror.activitylog.extents import Extent, ExtentKind
from farmd.mirror.node import worker
from farmd.mirror.node.local import receiving
from farmd.mirror.resync import log_resync
from farmd.mirror.resync.frames import FrameSocket, Meta, Op
from farmd.mirror.resync.log_target import LogResyncTarget
from farmd.mirror.resync.round import SMALL_BYTES, RoundSender, RoundWork
from farmd.trees.checksum import ChecksumRun, Options, PassProgress

_RANGE = struct.Struct("=QQQ")
"""`struct logged_range` in engine_prototype.h."""
_SEGMENT_BYTES = 8 << 20
_prototype: ctypes.CDLL | None = None


def run_engine(end: str, root: int, link: FrameSocket, paths: list[bytes], logged: bytes = b"") -> PassProgress:
    """Be the "source" or the "target" of one copying pass over the named paths, on the resync's connection."""
    function: Any = getattr(lib, f"checksum_run_{end}")
    listed = ctypes.create_string_buffer(logged + _RANGE.pack(2**64 - 1, 0, 0))
    if _prototype is not None:
        ctypes.c_void_p.in_dll(_prototype, "logged_ranges").value = ctypes.addressof(listed)
        address = ctypes.cast(_prototype[f"checksum_run_{end}"], ctypes.c_void_p).value
        function = ffi.cast(ffi.typeof(function), address)
    run = ChecksumRun(Options(Path(f"/proc/self/fd/{root}"), only=tuple(paths)))
    try:
        return run._run(function, link._sock.fileno(), link._sock.fileno())
    finally:
        run.close()


class EngineRound(RoundSender):
    """Tells the target the paths and ranges of a batch, and serves its pass."""

    def send(self, work: RoundWork) -> None:
        """Returns when the target has applied everything."""
        assert work.empty, "the trial does not know the log of the target"
        assert not self._batch.suspect, "the trial knows only fine marks"
        paths, logged = self._paths_and_ranges()
        if not paths:
            return
        self._link.send(Op.ASK, {"paths": [path.hex() for path in paths]}, logged)
        self._link.flush()
        # The target greets first. Otherwise its buffer for frames could swallow the source's greeting.
        greeting = select.poll()
        greeting.register(self._link._sock, select.POLLIN)
        greeting.poll(60_000)
        self._files.content_bytes = run_engine("source", self._root, self._link, paths).bytes_differing
        self._files.sent.update(paths)

    def await_applied(self) -> None:
        """The pass has waited for that."""

    def _paths_and_ranges(self) -> tuple[list[bytes], bytes]:
        by_file: dict[bytes, list[Extent]] = {}
        for extent in self._batch.fine:
            assert extent.kind in (ExtentKind.INODE, ExtentKind.DATA), f"the trial does not know {extent.kind!r}"
            by_file.setdefault(extent.handle, []).append(extent)
        paths, logged = list[bytes](), bytearray()
        for handle, extents in by_file.items():
            found = self._paths.inode(handle)
            assert found is not None
            with handles.scoped(found.fd):
                assert stat.S_ISREG(found.st.st_mode)
            if found.st.st_size > SMALL_BYTES:
                for offset, length in ranges.of_masks(self._batch.fine, extents, found.st.st_size):
                    for at in range(offset, offset + length, _SEGMENT_BYTES):
                        logged += _RANGE.pack(len(paths), at, min(_SEGMENT_BYTES, offset + length - at))
            paths.append(found.path)
        return paths, bytes(logged)


class EngineTarget(LogResyncTarget):
    """Runs a pass for each list of paths."""

    def _send_digests(self, meta: Meta, data: bytes) -> None:
        run_engine("target", self._root, self._link, [bytes.fromhex(path) for path in meta["paths"]], data)


def _choose_way(order: Message, _: list[int]) -> None:
    global _prototype
    _prototype = ctypes.CDLL(order["library"]) if order["library"] else None
    vars(log_resync)["RoundSender"] = EngineRound if order["engine"] else RoundSender
    vars(receiving)["LogResyncTarget"] = EngineTarget if order["engine"] else LogResyncTarget


class TrialLoop(worker.ChildLoop):
    """Also takes the order `way`."""

    def __init__(self, control: socket.socket) -> None:
        super().__init__(control)
        self._commands["way"] = _choose_way


if __name__ == "__main__":
    vars(worker)["ChildLoop"] = TrialLoop
    worker.main()
