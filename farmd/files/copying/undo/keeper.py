# SPDX-License-Identifier: Apache-2.0
"""Gives everything that changes a replica access to its undo logs, one for each directory. C uses `cext/keeper.h`."""

from __future__ import annotations

import errno
import os
import threading
from collections.abc import Callable
from contextlib import ExitStack
from functools import cache
from typing import Any, Concatenate, ParamSpec

from farmd.base.errors import reason
from farmd.base.files.handles import scoped
from farmd.files.copying.beneath import has_parts, mount_of
from farmd.files.copying.native import library
from farmd.files.copying.undo.file import UndoFile
from farmd.files.copying.undo.log import UndoLog

_P = ParamSpec("_P")


class Keeper:
    """Thread-safe access to a replica's undo logs. Without a log it saves nothing, and lets every change pass.

    After a failure it lets no change pass: only the owner of the logs may decide to go on without them.
    """

    def __init__(self, on_failure: Callable[[str, int], None] = lambda *_: None) -> None:
        """Create a keeper without undo logs. `on_failure` gets the cause and the errno, or 0, if a log fails."""
        self._on_failure = on_failure
        self._has_failed = False
        self._lock = threading.Lock()
        self._descriptors = ExitStack()
        self._logs: dict[int, Callable[[], UndoLog]] = {}
        """By the id of the directory's mount. A log is read at its first use, which may take long."""
        ffi = library()[0]
        self._handle = ffi.new_handle(self)
        self._for_c = ffi.new("struct keeper *", {"keep": _callback(), "context": self._handle})
        self.address = int(ffi.cast("uintptr_t", self._for_c))
        """Of its `struct keeper`, which lives as long as this object."""

    def add(self, directory: int, file: int, attic: int | None) -> None:
        """Begin to save the old state of the open `directory` in the open undo log `file`. Raises OSError.

        `attic` is an open folder for hard links to removed files, or None. The keeper closes `file` and `attic`.
        """
        with self._lock:
            for fd in (file, attic):
                if fd is not None:
                    self._descriptors.enter_context(scoped(fd))
            self._logs[mount_of(directory)] = cache(lambda: UndoLog(UndoFile(file), attic))
            self._for_c.is_active = 1

    def close(self) -> None:
        """Close all undo logs, so that the old state is no longer saved."""
        with self._lock:
            self._for_c.is_active = 0
            self._has_failed = False
            self._logs.clear()
            self._descriptors.close()

    def keep(
        self, method: Callable[Concatenate[UndoLog, int, _P], bool], fd: int, *values: _P.args, **named: _P.kwargs
    ) -> bool:
        """Save the old state of `fd` by calling `method` of its undo log with `values` and `named`.

        Return True if the change may be made at once, as it always may without a log, or False if it must wait for
        `sync`. Raises OSError (ECANCELED) if a log fails, and at each call after that.
        """
        with self._lock:
            if not self._logs:
                return True
            if self._has_failed:
                raise _refusal()
            try:
                if len(self._logs) == 1:
                    (log,) = self._logs.values()
                elif has_parts(fd):
                    return True  # The root over several directories cannot change.
                else:
                    log = self._logs[mount_of(fd)]
                return method(log(), fd, *values, **named)
            except Exception as error:
                raise self._fail(error) from error

    def keep_now(
        self, method: Callable[Concatenate[UndoLog, int, _P], bool], fd: int, *values: _P.args, **named: _P.kwargs
    ) -> None:
        """Save the old state of `fd` by `method` of its undo log, and sync if needed, so that the change may follow at
        once.
        """
        if not self.keep(method, fd, *values, **named):
            self.sync()

    def sync(self) -> None:
        """Sync all undo logs to disk. Raises OSError."""
        with self._lock:
            if self._has_failed:
                raise _refusal()
            try:
                for log in self._logs.values():
                    log().sync()
            except Exception as error:
                raise self._fail(error) from error

    def _fail(self, error: Exception) -> OSError:
        """Mark the undo logs as failed, report `error` to `on_failure`, and return the error for
        the caller to raise.
        """
        self._has_failed = True
        if isinstance(error, OSError):
            self._on_failure(reason(error), error.errno or 0)
        else:
            self._on_failure(repr(error), 0)
        return _refusal()


def _refusal() -> OSError:
    """Return the ECANCELED error that says the undo log has failed.

    The log's own error would be taken for one of the replica's disk.
    """
    return OSError(errno.ECANCELED, f"{os.strerror(errno.ECANCELED)}: the undo log has failed")


@cache
def _callback() -> Any:
    """Register and return the C function pointer through which C code asks a `Keeper` to save old state."""
    ffi, c = library()

    def keeper_callback(context: Any, kind: int, fd: int, name: Any, offset: int, length: int) -> int:
        """Save the old state of the `kind` that C asks for. Return whether the change may be made at once."""
        keeper: Keeper = ffi.from_handle(context)
        match kind:
            case c.KEEP_ATTRIBUTES:
                return keeper.keep(UndoLog.keep_attributes, fd)
            case c.KEEP_OVERWRITTEN:
                return keeper.keep(UndoLog.keep_overwritten, fd, offset, length)
            case c.KEEP_DISCARDED:
                return keeper.keep(UndoLog.keep_discarded, fd, offset, length)
            case c.KEEP_NAME:
                return keeper.keep(UndoLog.keep_names, fd, [ffi.string(name)])
            case c.KEEP_REMOVED:
                return keeper.keep(UndoLog.keep_removed, fd, [ffi.string(name)])
            case c.KEEP_FOLDER:
                return keeper.keep(UndoLog.keep_folder, fd)
            case c.KEEP_MADE:
                return keeper.keep(UndoLog.note_made, fd, ffi.string(name))
        keeper.sync()
        return True

    ffi.def_extern(error=-1, onerror=lambda *_: None)(keeper_callback)  # `on_failure` has reported the exception.
    return c.keeper_callback
