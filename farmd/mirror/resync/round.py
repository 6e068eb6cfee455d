# SPDX-License-Identifier: Apache-2.0
"""One round of a resync from the log: sends the target a *batch*, which is what the log names at one moment.

Names are sent first (a directory before what is in it), then files with several names, then contents, and finally the
attributes of directories. Excluded paths are left out. Here a *folder* is any directory of the replica, not the
mirror's folder. It is *suspect* if a log names the directory, but not what has changed in it.

A file may have several names (hard links). To make one of its paths equal, a round needs all its names. The log knows
the names that changed, and at most one more. If other names are missing, `inode_paths.names_of` looks for them after
this round, and the next round sends the file.

To send changed contents or attributes of a regular file, one name is enough.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from itertools import groupby
from operator import itemgetter

from farmd.base.files import handles
from farmd.base.findings.catalogue.resync import INODE_NOT_FOUND, PEER_LACKS_FILE, PEER_LACKS_FILES
from farmd.files.copying import attributes, beneath
from farmd.files.copying.beneath import sync_file_system
from farmd.files.copying.native import excludes
from farmd.mirror.activitylog import ranges as ranges_of
from farmd.mirror.activitylog.activitylog import Batch
from farmd.mirror.activitylog.extents import Extent, ExtentKind
from farmd.mirror.activitylog.inode_paths import FoundInode, InodePaths, Unfindable, join
from farmd.mirror.activitylog.ranges import Range
from farmd.mirror.resync.contents import FileSender
from farmd.mirror.resync.frames import FieldsOf, FrameSocket, Op, path_from

SMALL_BYTES = 1 << 20
"""The log's entry (*extent*) for a directory also covers its files up to this size, if they have only one name.

cext/mirror/dirty.c has the same limit.
"""
_HINTS = 200
"""This many directories with this many names each fit into a frame."""


@dataclass(slots=True)
class RoundWork:
    """The work of a round besides its batch: what the target's own log names, or what the round before has left."""

    paths: set[bytes] = field(default_factory=set)
    """Make these paths equal, with everything below them."""
    folders: set[bytes] = field(default_factory=set)
    """Make the names and the small files in these directories equal, but not their subdirectories."""
    files: dict[bytes, list[Range]] = field(default_factory=dict)
    """Compare these byte ranges of each file, and send what differs."""
    unknown_names: set[bytes] = field(default_factory=set)
    """Handles of files that have more names than the resync knows."""
    found_by_search: set[bytes] = field(default_factory=set)
    """Paths that the search for `unknown_names` has added to `paths`. The target probably has the file there."""

    @property
    def empty(self) -> bool:
        """Whether this work holds nothing to send."""
        return not (self.paths or self.folders or self.files or self.unknown_names)


class RoundSender:
    """Sends one batch.

    The target may lack a file although the log says that the target has it. That proves the log wrong only if changes
    are `frozen` and the round has skipped no file with unknown names. In all other cases the file may just have
    changed, and the next round sends it.
    """

    def __init__(
        self,
        root: int,
        link: FrameSocket,
        batch: Batch,
        *,
        frozen: bool,
        paced: Callable[[int], None],
        excluded: tuple[str, ...] = (),
    ) -> None:
        """Prepare to send `batch`, the activity log's entries for one round, from below the descriptor `root` over
        `link`.

        `frozen` says that applications cannot write meanwhile. `paced` is called with the size of each piece sent, and
        may wait. Paths that match the patterns in `excluded` are left out.
        """
        self._root, self._link, self._batch, self._frozen = root, link, batch, frozen
        self._excluded = excluded
        self._paths = InodePaths(root, batch.last_seen)
        self._done: set[bytes] = set()
        """Paths that this round has dealt with."""
        self._folders: set[bytes] = set()
        """Directories whose attributes are sent at the end."""
        self._linked: dict[bytes, tuple[int, set[bytes]]] = {}
        """Files with several names, by handle: how many names each has, and those that are known."""
        self._changed: set[bytes] = set()
        """Paths that the log names."""
        self._files = FileSender(root, link, paced, self._on_missing_at_target)
        self.left = RoundWork()
        """What this round leaves for the next one."""
        self._specials = 0
        """How many symlinks, FIFOs, sockets and devices were sent."""

    def send(self, work: RoundWork) -> None:
        """Send the peer the changes in this round's batch and in `work`: names, hard links, contents, then attributes.

        What cannot be sent yet is collected in `left`.

        Raises MustCompareAll, PeerError or OSError.
        """
        try:
            self._send_names(work)
            self._send_linked(work.found_by_search)
            self._send_contents(work)
            self._files.finish()
            for path in sorted(self._folders, reverse=True):
                self._send_folder_attributes(path)
        except Unfindable as error:
            raise INODE_NOT_FOUND.error(cause=error) from error
        finally:
            self._files.close()

    @property
    def files(self) -> int:
        """The number of files that this round has sent, in part or as a whole."""
        return len(self._files.sent) + self._specials

    @property
    def content_bytes(self) -> int:
        """The bytes of file contents that this round has sent."""
        return self._files.content_bytes

    def await_applied(self) -> None:
        """Wait until the peer has applied all that was sent. Paths that it reports as missing are added to `left`.

        Raises MustCompareAll or PeerError.
        """
        self._wait_for_target(durable=False)

    def make_durable(self) -> None:
        """Sync this node's file system, then wait until the peer has applied and synced everything.

        Raises PeerError or OSError.
        """
        sync_file_system(self._root)
        self._wait_for_target(durable=True)

    def _wait_for_target(self, *, durable: bool) -> None:
        """Wait until the peer has applied everything, and with `durable` synced its disk.

        Paths that the peer reports as missing are left to the next round. Raises MustCompareAll if there are too many,
        or they prove the activity log wrong.
        """
        self._link.send(Op.CONFIRM, {"durable": durable})
        answer, _ = self._link.answer()
        with FieldsOf("an answer"):
            missing = [path_from(text, root=True) for text in answer["missing"]]
        for path in missing:
            self._on_missing_at_target(path)
        if answer.get("more"):
            raise PEER_LACKS_FILES.error()

    def _on_missing_at_target(self, path: bytes) -> None:
        """Leave `path`, which the target lacks, to the next round. Raises an error if that proves the log wrong."""
        # If this round has skipped a file with unknown names, a skipped path may still be a hard link to `path` on the
        # target. The link counts then differ, so the target reports `path` as missing although the log is right.
        if self._frozen and not self.left.unknown_names:
            raise PEER_LACKS_FILE.error(path=path.decode(errors="backslashreplace"))
        self.left.paths.add(path)
        # Send no blocks to this path now. They could give a wrong file there the right size. After an interruption, the
        # next resync would then compare only sizes, and take that file for equal.
        self._done.add(path)

    # ---- names ----

    def _send_names(self, work: RoundWork) -> None:
        """Send the paths and directories that the batch and `work` name, so that the target has the same names."""
        self._changed, folders = self._paths.paths_and_folders(self._extents())
        self._announce(self._changed | work.paths, folders | work.folders)
        for path in sorted(self._changed | work.paths):
            self._send_path(path)
        for path in sorted(folders | work.folders):
            self._send_suspect_folder(path)
        self._files.finish()  # Learn which files the target lacks, before their changed blocks are sent.

    def _announce(self, paths: set[bytes], folders: set[bytes]) -> None:
        """Tell the peer which `paths` and whole `folders` may change, so that its undo log saves them all with one
        sync.
        """
        soon: list[tuple[str, list[str] | None]] = [(folder.hex(), None) for folder in sorted(folders)]
        for folder, some in groupby(sorted(map(os.path.split, paths - {b""})), itemgetter(0)):
            names = [name.hex() for _, name in some]
            soon += [(folder.hex(), names[at : at + _HINTS]) for at in range(0, len(names), _HINTS)]
        for at in range(0, len(soon), _HINTS):
            self._link.send(Op.FOLDER, {"p": "", "expected": True, "soon": soon[at : at + _HINTS]})

    def _extents(self) -> Iterable[Extent]:
        """Return all extents of the batch: those known to differ, and those to compare."""
        return self._batch.fine.keys() | self._batch.suspect.keys()

    def _send_path(self, path: bytes) -> None:
        """Send what makes the peer's replica equal at `path` and below it, or remove `path` there if it is gone here.

        A path that is excluded, already sent or a mount point is skipped. A hard-linked file is only noted for
        `_send_linked`.
        """
        if path in self._done or excludes(self._excluded, path):
            return
        self._done.add(path)
        if path:
            self._folders.add(os.path.dirname(path))
        try:
            fd = beneath.open_below(self._root, path, os.O_PATH)
        except OSError as error:
            if error.errno in beneath.GONE:
                self._link.send(Op.REMOVE, {"p": path.hex()})
            elif error.errno != errno.EXDEV:  # EXDEV: another file system is mounted there, so skip the path
                raise
            return
        with handles.scoped(fd):
            st = os.fstat(fd)
            if stat.S_ISDIR(st.st_mode):
                self._send_whole_folder(path)
            elif st.st_nlink > 1:
                self._note_link(path, fd, st)
            elif stat.S_ISREG(st.st_mode):
                self._files.send_whole(path, fd, st)
            else:
                self._send_special(path, fd, st)

    def _send_whole_folder(self, path: bytes) -> None:
        """Send the list of names in the directory `path`, and then everything below it."""
        names = self._list(path)
        if names is None:
            return
        self._folders.add(path)
        self._link.send(Op.FOLDER, {"p": path.hex(), "names": [name.hex() for name in names]})
        for name in names:
            self._send_path(join(path, name))

    def _send_suspect_folder(self, path: bytes) -> None:
        """Send the list of names in the directory `path`, and its small files: the log does not know what changed in
        it.

        Subdirectories and large files have their own entries in the log.

        If a large file has several names, `_send_linked` deals with it. If it has one, the nodes compare only its size.
        If the target lacks that file, or has it in another size, it is left to the next round. Before that round, the
        primary marks the file's path in its activity log.
        """
        names = None if path in self._done or excludes(self._excluded, path) else self._list(path)
        if names is None:
            return
        self._folders.add(path)
        self._link.send(Op.FOLDER, {"p": path.hex(), "names": [name.hex() for name in names], "expected": True})
        for name in names:
            child = join(path, name)
            try:
                st = os.stat(child, dir_fd=self._root, follow_symlinks=False)
            except OSError as error:
                if error.errno not in beneath.GONE:
                    raise
                continue
            if stat.S_ISDIR(st.st_mode):
                self._link.send(Op.FOLDER, {"p": child.hex(), "expected": True})
            elif stat.S_ISREG(st.st_mode) and st.st_size > SMALL_BYTES and st.st_nlink == 1:
                self._files.send_differing(child, [], may_make_anew=False)
            else:
                self._send_path(child)

    def _list(self, path: bytes) -> list[bytes] | None:
        """Return the sorted names in the directory `path`, without excluded ones; None if the directory is gone."""
        with beneath.opened(self._root, path, os.O_RDONLY | os.O_DIRECTORY) as fd:
            if fd is None:
                return None
            names = sorted(os.fsencode(name) for name in os.listdir(fd))
        return [name for name in names if not excludes(self._excluded, join(path, name))]

    def _send_special(self, path: bytes, fd: int, st: os.stat_result) -> None:
        """Send the symlink, FIFO, socket or device at `path`, with its attributes."""
        meta = {"p": path.hex(), "n": st.st_nlink, "mode": st.st_mode, "rdev": st.st_rdev}
        meta["a"] = attributes.read(fd, st)
        if stat.S_ISLNK(st.st_mode):
            meta["to"] = os.readlink(b"", dir_fd=fd).hex()
        self._link.send(Op.SPECIAL, meta)
        self._specials += 1

    def _send_folder_attributes(self, path: bytes) -> None:
        """Send the attributes of the directory `path`, unless it is gone or is the root over several directories."""
        if not path and beneath.has_parts(self._root):
            return  # the common root of several directories is not replicated itself
        with beneath.opened(self._root, path, os.O_PATH) as fd:
            if fd is not None:  # else it was removed during the round, and the next batch says so
                self._link.send(Op.META, {"p": path.hex(), "a": attributes.read(fd, os.fstat(fd))})

    # ---- files with several names ----

    def _note_link(self, path: bytes, fd: int, st: os.stat_result) -> None:
        """Collect `path` as one name of a hard-linked file, which `_send_linked` sends later.

        `fd` and `st` are the file's descriptor and status. The name that the activity log last saw is collected too.
        """
        handle = beneath.handle_of(fd, beneath.part_of(self._root, path))
        _, paths = self._linked.setdefault(handle, (st.st_nlink, set()))
        paths.add(path)
        named = self._paths.last_seen_path(handle, st)
        if named is not None and not excludes(self._excluded, named):
            paths.add(named)

    def _send_linked(self, found_by_search: set[bytes]) -> None:
        """Send each collected hard-linked file whose names are all known, and leave the others to the next round.

        The contents go under a name from `found_by_search` if possible: the peer probably has the file there.

        The target needs all names. Otherwise: 1. on the target, `a` and `b` are links to one file, while on the primary
        they are two files; 2. the target writes the contents of `a`, and so changes `b`, too.
        """
        for handle, (count, paths) in self._linked.items():
            if len(paths) < count:
                self.left.paths |= paths
                self.left.unknown_names.add(handle)
                continue
            # Prefer a name that has not changed: the target should have most of the file's contents there already.
            first = min(paths & found_by_search or paths - self._changed or paths)
            self._done |= paths
            self._folders.update(map(os.path.dirname, paths))  # The target may make `first` anew, too.
            self._link.send(Op.ALL_LINKS, {"p": first.hex(), "names": [path.hex() for path in sorted(paths)]})
            if not self._send_first_name(first):
                self.left.paths |= paths
                continue
            for path in sorted(paths - {first}):
                self._link.send(Op.LINK, {"p": path.hex(), "to": first.hex()})

    def _send_first_name(self, path: bytes) -> bool:
        """Send a hard-linked file under its name `path`, so that the peer can link the other names to it.

        Return whether the file was sent; False if that name is gone.
        """
        with beneath.opened(self._root, path, os.O_PATH) as fd:
            if fd is None or stat.S_ISDIR((st := os.fstat(fd)).st_mode):
                return False
            if not stat.S_ISREG(st.st_mode):
                self._send_special(path, fd, st)
                return True
        self._files.send_differing(path, [(0, st.st_size)])
        self._files.finish()
        return path in self._files.sent

    # ---- contents ----

    def _send_contents(self, work: RoundWork) -> None:
        for path, ranges in sorted(work.files.items()):
            if path not in self._done and not excludes(self._excluded, path):
                self._files.send_differing(path, ranges, may_make_anew=False)
        by_file: dict[bytes, list[Extent]] = {}
        for extent in self._extents():
            if extent.kind in (ExtentKind.INODE, ExtentKind.WHOLE, ExtentKind.DATA):
                by_file.setdefault(extent.handle, []).append(extent)
        for handle in sorted(by_file.keys() - self._linked.keys()):
            try:
                inode = self._paths.inode(handle)
            except Unfindable:
                self.left.unknown_names.add(handle)
                continue
            if inode is not None:
                with handles.scoped(inode.fd):
                    self._send_file(inode, by_file[handle])

    def _send_file(self, inode: FoundInode, extents: list[Extent]) -> None:
        """Send what `extents` mark as changed in `inode`, unless it was sent already or is excluded."""
        if inode.path in self._done or excludes(self._excluded, inode.path):
            return
        # The target must not recreate a file with several names here: its other names would keep the old file.
        has_one_name = inode.st.st_nlink == 1
        if stat.S_ISDIR(inode.st.st_mode):
            self._folders.add(inode.path)
        elif not stat.S_ISREG(inode.st.st_mode):
            if has_one_name:
                # The target makes it anew if its undo log has kept another name, and that changes the directory's time.
                self._folders.add(os.path.dirname(inode.path))
                self._send_special(inode.path, inode.fd, inode.st)
            else:
                self.left.unknown_names.add(extents[0].handle)
        elif any(extent.kind is ExtentKind.WHOLE for extent in extents):
            self._folders.add(os.path.dirname(inode.path))  # A file that is made anew changes its directory's time.
            self._files.send_differing(inode.path, [(0, inode.st.st_size)], may_make_anew=has_one_name)
        else:
            suspect = ranges_of.of_masks(self._batch.suspect, extents, inode.st.st_size)
            self._files.send_ranges(
                inode.path, inode.fd, ranges_of.of_masks(self._batch.fine, extents, inode.st.st_size)
            )
            if suspect:
                self._files.send_differing(inode.path, suspect, may_make_anew=False)
