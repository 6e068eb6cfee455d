# SPDX-License-Identifier: Apache-2.0
"""The target's side of a resync from the log: applies the primary's frames below the replicated directory.

A hostile primary cannot reach anything else: no path is opened through a symlink or onto another mount, and contents
are written to regular files only. During the resync the replica is a mixture of old and new files. Only the core
decides when it is consistent again.

Nothing changes before the undo log has its old state durably. Names change at once, all else may be `deferred`.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Callable
from functools import partial
from os.path import basename

from farmd.base.errors import PeerError
from farmd.base.files import handles
from farmd.base.files.durable import write_all
from farmd.base.findings.catalogue.resync import CHANGE_NOT_APPLIED
from farmd.files.copying import attributes, beneath
from farmd.files.copying.native import (
    DIGEST_BYTES,
    digest_blocks,
    excludes,
    lost_a_write,
    make_directory,
    punch,
    write_keeping_holes,
)
from farmd.files.copying.undo.keeper import Keeper
from farmd.files.copying.undo.log import UndoLog
from farmd.mirror.activitylog.extents import BLOCK_BYTES
from farmd.mirror.activitylog.inode_paths import join
from farmd.mirror.resync.deferred import DeferredChangeFailed, DeferredChanges
from farmd.mirror.resync.frames import MAX_DATA, FrameSocket, Meta, Op, path_from

_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY
_MOST_MISSING = 100
"""One answer names at most this many files that the target lacks."""
_MOST_DIGESTS = MAX_DATA // DIGEST_BYTES
_MOST_PATH_CHARS = 200
_NEED_THEIR_PARENT = frozenset({Op.FOLDER, Op.SPECIAL, Op.INLINE, Op.LINK})
"""Frames that make a name. If the target lacks the name's directory, it skips the frame and reports the directory."""


class LogResyncTarget:
    """Applies one resync. `run` blocks; `FrameSocket.abort` from another thread ends it."""

    def __init__(
        self,
        root: int,
        link: FrameSocket,
        on_first_change: Callable[[], None],
        excluded: tuple[str, ...] = (),
        keeper: Keeper | None = None,
    ) -> None:
        """Prepare to apply a resync from `link` to the replica below the descriptor `root`.

        The primary must not name a path that the patterns in `excluded` match; such a path is deleted only together
        with a directory above it. `on_first_change` is called before the replica first changes. `keeper` saves the old
        state in the undo log. An equal replica is not changed, except that stored zeros may become a hole.
        """
        self._on_first_change, self._has_changed = on_first_change, False
        self._root, self._link, self._excluded = root, link, excluded
        self._keeper = keeper or Keeper()
        self._deferred = DeferredChanges(self._keeper)
        self._cached_parent: tuple[bytes, int] | None = None
        self._file: tuple[int, Meta] | None = None
        self._missing: list[str] = []
        self._file_systems: list[int] = []
        self._acts: dict[Op, Callable[[Meta, bytes], None]] = {
            Op.REMOVE: self._remove_path,
            Op.FOLDER: self._make_folder,
            Op.SPECIAL: self._make_special,
            Op.INLINE: self._write_inline,
            Op.ALL_LINKS: self._unlink_if_other_file,
            Op.LINK: self._hard_link,
            Op.ASK: self._send_digests,
            Op.FILE: self._begin_file,
            Op.DATA: self._write_data,
            Op.ZERO: self._make_hole,
            Op.END: self._end_file,
            Op.META: self._set_attributes,
            Op.CONFIRM: self._confirm,
        }

    def run(self, differences: Meta) -> None:
        """Send the primary `differences`, from this node's own activity log, then apply its frames until the resync
        ends.

        Raises PeerError if the connection fails. Any other failure is sent to the primary, and raised as
        CHANGE_NOT_APPLIED.
        """
        self._link.send(Op.BITMAP, differences)
        self._link.flush()
        try:
            with beneath.file_systems(self._root) as self._file_systems:
                self._apply_all()
        except PeerError:
            raise
        except Exception as error:  # a hostile frame may raise anything
            text = f"the standby could not make a change: {str(error) or type(error).__name__}"
            self._link.send(Op.FAILED, {"text": text})
            self._link.flush()
            raise CHANGE_NOT_APPLIED.error(cause=text) from error
        finally:
            self._deferred.drop()
            self._forget_parent()
            if self._file is not None:
                os.close(self._file[0])

    def _apply_all(self) -> None:
        """Receive and apply the primary's frames until its ANSWER frame ends the resync."""
        while True:
            op, meta, data = self._link.receive()
            if op is Op.ANSWER:  # the resync is over
                self._deferred.flush()
                return
            if op not in self._acts:
                raise ValueError(f"the primary may not send frame {op}")
            try:
                if op not in _NEED_THEIR_PARENT or self._expect_parent_of(self._path(meta["p"], root=op is Op.FOLDER)):
                    self._acts[op](meta, data)
            except OSError as error:
                # Name the file: it may be one that this file system cannot hold.
                if "p" in meta and not isinstance(error, DeferredChangeFailed):
                    error.filename = os.fsdecode(bytes.fromhex(meta["p"]))[-_MOST_PATH_CHARS:]
                raise

    # ---- names ----

    def _expect_parent_of(self, path: bytes) -> bool:
        """Return whether the directory of `path` exists. If not, note that directory as missing, for the primary."""
        with beneath.SuppressGone():
            self._parent(path)
            return True
        self._note_missing(os.path.dirname(path).hex())
        return False

    def _remove_path(self, meta: Meta, _: bytes) -> None:
        """Apply a REMOVE frame: delete whatever is at its path."""
        self._clear(self._path(meta["p"]))

    def _keep_ahead(self, folder: bytes, names: list[str] | None) -> None:
        """Save the state of the hexadecimal `names` in `folder` in the undo log, ahead of the changes to them.

        If `names` is None, save the whole folder. A missing folder is skipped.
        """
        with beneath.opened(self._root, folder, _DIRECTORY, also=(errno.EXDEV, errno.ENAMETOOLONG)) as fd:
            if fd is not None and names is None:
                self._keeper.keep(UndoLog.keep_folder, fd)
            elif fd is not None and names:
                self._keeper.keep(UndoLog.keep_only_names, fd, [basename(path_from(name)) for name in names])

    def _make_folder(self, meta: Meta, _: bytes) -> None:
        """Apply the FOLDER frame `meta`: create its directory, and delete the names in it that the frame does not list.

        A directory that the frame calls `expected` is reported as missing instead of created. The frame's hints in
        `soon` are saved in the undo log first.
        """
        for folder, names in meta.get("soon", ()):
            self._keep_ahead(path_from(folder, root=True), names)
        path = self._path(meta["p"], root=True)
        st = self._stat(path)
        if st is None or not stat.S_ISDIR(st.st_mode):
            if meta.get("expected"):
                self._note_missing(meta["p"])
                return
            self._make_way(path)
            make_directory(self._parent(path), basename(path))
            self._note_made(path)
        if "names" in meta:
            self._keep_only(path, {bytes.fromhex(name) for name in meta["names"]})

    def _keep_only(self, path: bytes, names: set[bytes]) -> None:
        """Delete everything in the directory `path` that is neither in `names` nor excluded."""
        with handles.scoped(beneath.open_below(self._root, path, _DIRECTORY)) as fd:
            others = set(map(os.fsencode, os.listdir(fd))) - names
            if extra := [name for name in others if not excludes(self._excluded, join(path, name))]:
                self._forget_parent()
                self._remove(fd, extra)

    def _make_special(self, meta: Meta, _: bytes) -> None:
        """Apply a SPECIAL frame: create the symlink, FIFO, socket or device unless it is there, and
        set its attributes.
        """
        path, mode = self._path(meta["p"]), int(meta["mode"])
        name, st = basename(path), self._stat(path)
        same = st is not None and stat.S_IFMT(st.st_mode) == stat.S_IFMT(mode) and st.st_rdev == meta["rdev"]
        same = same and st is not None and st.st_nlink <= meta["n"]
        if same and stat.S_ISLNK(mode):
            same = os.readlink(name, dir_fd=self._parent(path)) == bytes.fromhex(meta["to"])
        if not same:
            self._make_way(path)
            if stat.S_ISLNK(mode):
                os.symlink(bytes.fromhex(meta["to"]), name, dir_fd=self._parent(path))
            else:
                os.mknod(name, mode, meta["rdev"], dir_fd=self._parent(path))
            self._note_made(path)
        self._set_attributes(meta, b"")

    def _unlink_if_other_file(self, meta: Meta, _: bytes) -> None:
        """Apply the ALL_LINKS frame `meta`: unlink its path if the local file has hard links that the frame does not
        list.

        It is then not the same file as the primary's.
        """
        path = self._path(meta["p"])
        names = {path, *map(self._path, meta["names"])}
        st = self._stat(path)
        if st is None or stat.S_ISDIR(st.st_mode):
            return
        if sum(self._is_at(name, st) for name in names) < st.st_nlink:
            self._clear(path)

    def _is_at(self, path: bytes, st: os.stat_result) -> bool:
        status = self._stat(path)
        return status is not None and os.path.samestat(status, st)

    def _hard_link(self, meta: Meta, _: bytes) -> None:
        """Apply a LINK frame: make its path a hard link to the file `to`, or report that file as missing."""
        path, to = self._path(meta["p"]), self._path(meta["to"])
        wanted = self._stat(to)
        if wanted is None or stat.S_ISDIR(wanted.st_mode):
            self._note_missing(meta["to"])
            return
        if self._is_at(path, wanted):
            return
        self._make_way(path)
        with handles.scoped(beneath.open_below(self._root, os.path.dirname(to), os.O_PATH | os.O_DIRECTORY)) as folder:
            name = basename(path)
            os.link(basename(to), name, src_dir_fd=folder, dst_dir_fd=self._parent(path), follow_symlinks=False)

    # ---- files ----

    def _write_inline(self, meta: Meta, data: bytes) -> None:
        """Apply an INLINE frame: give a small file the contents `data` and its attributes, creating it if needed."""
        with handles.scoped(self._open_or_make(self._path(meta["p"]), meta["n"])) as fd:
            if self._deferred.has(fd) or os.fstat(fd).st_size != len(data) or os.pread(fd, len(data) + 1, 0) != data:
                self._begin_change()
                is_kept = self._keeper.keep(UndoLog.keep_overwritten, fd, 0, len(data))
                self._deferred.make(fd, partial(write_all, data=data, offset=0), is_kept=is_kept, size=len(data))
                self._resize(fd, len(data))
            self._give_attributes(fd, meta)

    def _send_digests(self, meta: Meta, _: bytes) -> None:
        """Answer an ASK frame with the file's size and the digests of the requested blocks, or say
        that it is missing.
        """
        wanted = [(offset, -(-length // BLOCK_BYTES)) for offset, length in meta["r"]]
        counts = [count for _, count in wanted]
        if min(counts, default=0) < 0 or sum(counts) > _MOST_DIGESTS:
            raise ValueError("the primary asked for an invalid number of digests")
        if (fd := self._open(meta)) is None:
            self._answer({"missing": True})
            return
        with handles.scoped(fd):
            if self._deferred.has(fd):
                self._deferred.flush()
            digests = [digest_blocks(fd, offset, count, BLOCK_BYTES) for offset, count in wanted]
            counts = [len(range_digests) // DIGEST_BYTES for range_digests in digests]
            self._answer({"size": os.fstat(fd).st_size, "counts": counts}, b"".join(digests))

    def _begin_file(self, meta: Meta, _: bytes) -> None:
        """Apply a FILE frame: open the file for the DATA and ZERO frames that follow, and set its size."""
        self._end_file({}, b"")
        if (fd := self._open(meta)) is None:
            self._note_missing(meta["p"])
            return
        self._file = (fd, meta)
        self._resize(fd, int(meta["size"]))

    def _resize(self, fd: int, size: int) -> None:
        """Set the size of the file `fd`, after saving in the undo log what that cuts off.

        The change may be queued until the undo log is synced. Raises ValueError for a negative `size`.
        """
        if size < 0:
            raise ValueError("a file's size is out of range")
        if os.fstat(fd).st_size != size or self._deferred.has(fd):
            self._begin_change()
            is_kept = self._keeper.keep(UndoLog.keep_discarded, fd, size)
            self._deferred.make(fd, partial(attributes.give_size, size=size), is_kept=is_kept)

    def _write_data(self, meta: Meta, data: bytes) -> None:
        """Apply a DATA frame: write `data` at the offset in `meta`, after saving the old bytes in the undo log.

        The file is the one that the last FILE frame has opened; without one, nothing happens. The write may be queued.
        """
        if self._file is None:
            return
        fd, offset = self._file[0], int(meta["o"])
        if offset < 0:
            raise ValueError("an offset is out of range")
        if self._has_changed or os.pread(fd, len(data), offset) != data:
            self._begin_change()
            is_kept = self._keeper.keep(UndoLog.keep_overwritten, fd, offset, len(data), data)
            write = partial(write_keeping_holes, data=data, offset=offset)
            self._deferred.make(fd, write, is_kept=is_kept, size=len(data))

    def _make_hole(self, meta: Meta, _: bytes) -> None:
        """Apply a ZERO frame: punch a hole at the range in `meta`, after saving the old bytes in the undo log.

        The file is the one that the last FILE frame has opened; without one, nothing happens. The change may be queued.
        """
        if self._file is None:
            return
        fd, offset, length = self._file[0], int(meta["o"]), int(meta["l"])
        if offset < 0 or not 0 < length < (1 << 63) - offset:
            raise ValueError("a hole's offset or length is out of range")
        if self._deferred.has(fd) or _has_data(fd, offset, length):
            self._begin_change()
            is_kept = self._keeper.keep(UndoLog.keep_discarded, fd, offset, length)
            self._deferred.make(fd, partial(_punch_data, offset=offset, length=length), is_kept=is_kept)

    def _end_file(self, _: Meta, __: bytes) -> None:
        """Apply an END frame: set the attributes of the current file, if there is one, and close it."""
        if self._file is not None:
            (fd, meta), self._file = self._file, None
            with handles.scoped(fd):
                self._give_attributes(fd, meta)

    def _set_attributes(self, meta: Meta, _: bytes) -> None:
        """Give the path in `meta` the attributes in `meta`, or report the path as missing."""
        with beneath.opened(self._root, self._path(meta["p"], root=True), os.O_PATH) as fd:
            if fd is None:
                self._note_missing(meta["p"])
            else:
                self._give_attributes(fd, meta)
                if stat.S_ISREG(os.fstat(fd).st_mode):  # It has just replaced a directory, and `fd` is not writable.
                    self._deferred.flush()

    def _give_attributes(self, fd: int, meta: Meta) -> None:
        """Set the attributes in `meta` on the inode `fd`, after saving the old ones in the undo log.

        The change may be queued until the undo log is synced.
        """
        if self._has_changed or attributes.read(fd, os.fstat(fd)) != meta["a"]:
            self._begin_change()
            is_kept = self._keeper.keep(UndoLog.keep_attributes, fd)
            self._deferred.make(fd, partial(attributes.apply, wanted=meta["a"]), is_kept=is_kept)

    def _confirm(self, meta: Meta, _: bytes) -> None:
        """Answer a CONFIRM frame: apply all queued changes, sync the disk if asked, and report the missing paths."""
        self._end_file({}, b"")
        self._deferred.flush()
        if meta.get("durable"):
            beneath.sync_each(self._file_systems)
        missing, self._missing = self._missing, []
        self._answer({"missing": missing[:_MOST_MISSING], "more": len(missing) > _MOST_MISSING})

    # ---- inside ----

    def _begin_change(self) -> None:
        """Run `on_first_change` once, before the replica first changes. Call this method before every change."""
        if not self._has_changed:
            self._on_first_change()
            self._has_changed = True

    def _path(self, text: str, *, root: bool = False) -> bytes:
        """Decode the primary's hexadecimal path `text`. Raises ValueError if it is excluded or leads out of the mirror.

        `root` allows the empty path, which means the replicated directory itself.
        """
        path = path_from(text, root=root)
        if excludes(self._excluded, path):
            raise ValueError(f"{os.fsdecode(path)!r} is not replicated here")
        return path

    def _note_missing(self, path: str) -> None:
        """Remember the hexadecimal `path` as missing, for the answer to the next CONFIRM frame."""
        if len(self._missing) <= _MOST_MISSING and path not in self._missing:
            self._missing.append(path)

    def _answer(self, meta: Meta, data: bytes = b"") -> None:
        self._link.send(Op.ANSWER, meta, data)
        self._link.flush()

    def _parent(self, path: bytes) -> int:
        """Return a descriptor of the directory that contains `path`. It is cached, so the caller must not close it."""
        folder = os.path.dirname(path)
        if self._cached_parent is None or self._cached_parent[0] != folder:
            fd = beneath.open_below(self._root, folder, _DIRECTORY)
            self._forget_parent()
            self._cached_parent = (folder, fd)
        return self._cached_parent[1]

    def _forget_parent(self) -> None:
        if self._cached_parent is not None:
            os.close(self._cached_parent[1])
            self._cached_parent = None

    def _stat(self, path: bytes) -> os.stat_result | None:
        with beneath.SuppressGone():
            if not path:
                return os.fstat(self._root)
            return os.stat(basename(path), dir_fd=self._parent(path), follow_symlinks=False)
        return None

    def _make_way(self, path: bytes) -> None:
        """Remove whatever is at `path`, so that the caller can make a file or directory there."""
        self._begin_change()
        self._clear(path)
        self._keeper.keep_now(UndoLog.keep_names, self._parent(path), [basename(path)])

    def _note_made(self, path: bytes) -> None:
        self._keeper.keep(UndoLog.note_made, self._parent(path), basename(path))

    def _remove(self, folder: int, names: list[bytes]) -> None:
        """Delete `names` from the open directory `folder`, after saving them durably in the undo log."""
        self._begin_change()
        self._keeper.keep_now(UndoLog.keep_removed, folder, names)
        for name in names:
            beneath.remove_at(folder, name)

    def _clear(self, path: bytes) -> None:
        st = self._stat(path)
        if st is not None:
            self._remove(self._parent(path), [basename(path)])
            if stat.S_ISDIR(st.st_mode):
                self._forget_parent()

    def _open(self, meta: Meta) -> int | None:
        """Open the regular file that the frame `meta` names, and return its descriptor, or None if it is missing.

        If `meta["whole"]` is set, a missing file is created, and one with too many hard links is replaced.

        Without `whole`, a file with another link count than the primary's counts as missing: it is not the same file.
        """
        path, link_count = self._path(meta["p"]), meta["n"]
        with beneath.SuppressGone():
            if meta["whole"]:
                return self._open_or_make(path, link_count)
            st = self._stat(path)
            if st is not None and stat.S_ISREG(st.st_mode) and st.st_nlink == link_count:
                return self._open_existing(path)
        return None

    def _open_existing(self, path: bytes) -> int:
        """Open the replica's regular file `path` for reading and writing, and return its descriptor.

        Raises OSError with EIO if the page cache may show other contents than the disk has.
        """
        fd = beneath.open_below(self._root, path, os.O_RDWR)
        if lost_a_write(fd):
            os.close(fd)
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return fd

    def _open_or_make(self, path: bytes, link_count: int) -> int:
        """Open the regular file at `path`, or create it, and return a writable descriptor.

        A file with more than `link_count` hard links, or anything that is no regular file, is replaced by an empty
        file.
        """
        st = self._stat(path)
        if st is not None and stat.S_ISREG(st.st_mode) and st.st_nlink <= link_count:
            return self._open_existing(path)
        self._make_way(path)
        flags = os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC
        with handles.scoped(os.open(basename(path), flags, 0o600, dir_fd=self._parent(path))) as fd:
            self._keeper.keep(UndoLog.note_made, fd)
            return os.dup(fd)


def _has_data(fd: int, offset: int, length: int) -> bool:
    """Return whether the file `fd` has any data, not just a hole, in the `length` bytes from `offset`."""
    with beneath.SuppressGone(errno.ENXIO):  # The file has no data from `offset` on.
        return os.lseek(fd, offset, os.SEEK_DATA) < offset + length
    return False


def _punch_data(fd: int, offset: int, length: int) -> None:
    if _has_data(fd, offset, length):  # Otherwise a hole would only free preallocated space.
        punch(fd, offset, length)
