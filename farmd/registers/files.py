# SPDX-License-Identifier: Apache-2.0
"""Registers in a folder that both servers mount, also by NFS. A register is one file; an empty file has no value yet.

A swap relies on no lock, because NFS keeps a dead client's lock for its lease, and then takes it away unannounced:

1. Make a *proposal*: a file `NAME.new.RANDOM`.
2. Remove all other proposals.
3. Read the register, and compare.
4. Fill the proposal, and rename it to `NAME`.

Of two swaps at once, the one that lists the folder later finds the other's proposal, unless that is renamed already.
So either the other's rename fails, however late it arrives, or step 3 sees its value.
"""

from __future__ import annotations

import errno
import fcntl
import os
import random
import secrets
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from farmd.base.files.durable import sync_folder, write_all
from farmd.base.files.handles import scoped
from farmd.registers.store import ANSWER_S, StoredValue, hashed, no_answer

_NEW = os.O_CREAT | os.O_EXCL
_OVERTAKEN = (errno.ENOENT, errno.ESTALE)
"""The errnos of a call on a file that another server has just removed or replaced."""
_MOST_BYTES = 1 << 16


class FolderStore:
    """Implements `farmd.registers.store.RegisterStore`."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._turn = threading.Lock()
        """An NFS client replaces a file in two steps if it has that file open. So no read runs beside a swap."""

    def read(self, name: str) -> StoredValue:
        """Return the current value of the register `name`. Raises PeerError if the folder cannot be used."""
        with self._asking():
            return _stored(self._folder / name)

    def swap(self, name: str, old: StoredValue, new: bytes) -> StoredValue | None:
        """Write `new` to the register `name` if it still holds `old`, and return it with its tag; otherwise None.

        The value is on the disk on return.
        """
        path = self._folder / name
        with self._asking():
            held, began_s = _stored(path), time.monotonic()
            if held != old:
                return None
            while held == old and not _replace(path, old, new):
                if (spent_s := time.monotonic() - began_s) > ANSWER_S:
                    raise TimeoutError("another node keeps changing the primary record")
                time.sleep(random.uniform(0, 2 * spent_s))  # Two swaps may have removed each other's proposals.
                held = _stored(path)
            if held not in (old, hashed(new)):  # NFS 3 may repeat a rename that has succeeded, and report a failure.
                return None
            sync_folder(self._folder)
            return hashed(new)

    @contextmanager
    def _asking(self) -> Iterator[None]:
        """Hold this store's lock for one request, and turn an OSError or a long wait for the lock into PeerError."""
        place = f"file:{self._folder}"
        if not self._turn.acquire(timeout=ANSWER_S):
            raise no_answer(place, "an earlier request still waits")
        try:
            yield
        except OSError as error:
            raise no_answer(place, error) from error
        finally:
            self._turn.release()


def _replace(path: Path, old: StoredValue, new: bytes) -> bool:
    """Try once to replace the value `old` of the register file `path` by `new`, by renaming a temporary file.

    Other writers' temporary files are removed first; see the module's docstring. Return True on success, and False if
    the value is not `old` or another swap was in the way. Raises OSError.
    """
    prefix = f"{path.name}.new."
    proposal = path.with_name(prefix + secrets.token_hex(8))
    try:
        with scoped(_open(proposal, _NEW)) as fd:
            names = os.listdir(path.parent)  # This is fresh: a client drops its listing when it makes a file.
            rivals = [name for name in names if name.startswith(prefix) and name != proposal.name]
            if rivals and not old.data and any(name.startswith(".nfs") for name in names):
                return False  # The register may only look empty: the rival is between the two steps of its rename.
            for rival in rivals:
                path.with_name(rival).unlink(missing_ok=True)
            if _stored(path) != old:
                return False
            write_all(fd, new, 0)
            os.fsync(fd)
        os.rename(proposal, path)
    except OSError as error:
        if error.errno not in _OVERTAKEN:
            raise
        return False
    finally:
        with suppress(OSError):
            proposal.unlink()
    return True


def _stored(path: Path) -> StoredValue:
    """Return the value of the register file `path`, reading once more if it was just replaced. Raises OSError."""
    try:
        return _read(path)
    except OSError as error:
        if error.errno not in _OVERTAKEN:
            raise
        return _read(path)


def _read(path: Path) -> StoredValue:
    """Read the register file `path` past the NFS client's cache, creating it empty if it is missing."""
    # NFS clients remember for a minute which file has a name, or that none has. An exclusive create asks the server.
    with suppress(FileExistsError):
        os.close(_open(path, _NEW))
    with scoped(_open(path)) as fd:
        return hashed(os.read(fd, _MOST_BYTES))


def _open(path: Path, flags: int = 0) -> int:
    """Open `path` for reading and writing with the extra `flags`, and return the file descriptor.

    No NFS client keeps a delegation for the file: a dead client's would block a rename.

    With O_DIRECT, Linux asks for none (NFS 4.1 and later). O_RDWR recalls those that other readers have got.
    """
    flags |= os.O_RDWR | os.O_CLOEXEC
    try:
        fd = os.open(path, flags | os.O_DIRECT, 0o600)
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
        return os.open(path, flags & ~os.O_EXCL, 0o600)  # This file system lacks O_DIRECT, but has made the file.
    fcntl.fcntl(fd, fcntl.F_SETFL, 0)  # Local disks take only whole blocks with O_DIRECT.
    return fd
