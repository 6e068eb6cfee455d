# SPDX-License-Identifier: Apache-2.0
"""Prepares an upload folder as root: finds its owner, and decides whether Syncthing's index still describes it.

With an index of other files, Syncthing would take all that are missing for deleted, and delete them on every node. So
a folder that is not the very one of the last start begins anew, as that of a new node: it is merged with the others.
"""

from __future__ import annotations

import grp
import os
import pwd
import shutil
import stat
import struct
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from farmd.base import libc
from farmd.base.files.durable import replace_file, sync_folder
from farmd.base.files.handles import scoped, through
from farmd.base.files.links import open_folder, real_path
from farmd.base.files.mount_table import MountTable
from farmd.base.files.owners import change_owners
from farmd.base.files.state_file import StateFile
from farmd.base.files.upload_names import IGNORE_FILE, KEPT_FOLDER, MARKER, find_database
from farmd.config.upload_folders import STACK_UPLOADS
from farmd.files.upload_folders.records import AgentSettings, AgentState, FolderOwner, Halted

_RECORD_FILE = "folder.json"
_SYNCTHING_HOME = "syncthing"
_AT_CWD, _NO_FOLLOW, _INODE_AND_BIRTH = -100, 0x100, 0x900
_STATX = struct.Struct("=32xQ40xqI")
"""The inode's number and time of birth in a `struct statx`."""


@dataclass(frozen=True, slots=True)
class FolderRecord:
    """An upload folder as the last agent has found it."""

    share: str
    real_path: str
    mount_point: str
    identity: str
    owner: FolderOwner
    uid: int
    gid: int
    kept_in: str


class OwnedFolder:
    """A prepared upload folder. Its methods need only the rights of the folder's owner."""

    def __init__(self, settings: AgentSettings, record: FolderRecord) -> None:
        self.record = record
        self.path = Path(record.real_path)
        self.syncthing_home = Path(settings.home, _SYNCTHING_HOME)
        self.named_path = settings.path
        self._refill_mark = self.syncthing_home / "refill"

    def is_same(self) -> bool:
        """Return whether the configured path still leads to this very folder, and its owner is the same."""
        with suppress(OSError):
            is_there = (
                os.path.realpath(self.named_path) == str(self.path) and self.path.stat().st_uid == self.record.uid
            )
            return is_there and _identity(self.path) == self.record.identity
        return False

    def order_refill(self) -> None:
        """Have the folder begin anew, so that it gets the files of the other nodes. Raises OSError."""
        replace_file(self._refill_mark, b"")

    def wants_refill(self) -> bool:
        """Return whether the folder is to begin anew."""
        return self._refill_mark.exists()

    def become_owner(self) -> None:
        """Enter the folder for what is set aside, and give up all rights but those of the owner. Raises OSError."""
        with scoped(open_folder(Path(self.record.kept_in))) as kept:
            os.fchdir(kept)
        groups = []
        with suppress(KeyError):
            groups = os.getgrouplist(pwd.getpwuid(self.record.uid).pw_name, self.record.gid)
        os.setgroups(groups)
        os.setgid(self.record.gid)
        os.setuid(self.record.uid)
        libc.drop_capabilities()  # The owner may be root.


def load_record(settings: AgentSettings) -> FolderRecord | None:
    """Return what the last agent with `settings` has recorded; None before the first start."""
    return StateFile.optional(FolderRecord, Path(settings.home, _RECORD_FILE)).load()


def prepare(settings: AgentSettings) -> OwnedFolder:
    """Make the upload folder of `settings` ready for Syncthing. Raises Halted and OSError."""
    home, path, earlier = Path(settings.home), real_path(Path(settings.path)), load_record(settings)
    mount_point = _mount_point(path)
    is_on_other_disk = earlier is not None and mount_point in Path(earlier.mount_point).parents
    if earlier and is_on_other_disk and path == Path(earlier.real_path) and not (path.is_dir() and os.listdir(path)):
        raise Halted(AgentState.UNMOUNTED, earlier.mount_point)
    if not path.exists():
        if not (settings.user or path.parent.is_dir()):  # A shared path or a disk may be still to come.
            raise Halted(AgentState.MISSING)
        _make_folder(path, earlier.owner if earlier else settings.make_as)
    if earlier is None and (database := find_database(path)):
        raise Halted(AgentState.DATABASE, database)
    for folder in (home.parent, home):
        folder.mkdir(exist_ok=True)
        folder.chmod(0o711)
    with scoped(open_folder(path)) as top:
        _give_to_owner(top, settings)
        owner = os.fstat(top)
        if not (earlier and earlier.share == settings.share and _has_index(OwnedFolder(settings, earlier))):
            _begin_anew(home, top, owner)
    if path.is_relative_to(STACK_UPLOADS):  # As with an engine's volumes, the node's other users stay out.
        stack_folder = STACK_UPLOADS / path.relative_to(STACK_UPLOADS).parts[0]
        os.chown(stack_folder, 0, owner.st_gid)
        stack_folder.chmod(0o710)
    kept_in = (home.parent if _mount_point(real_path(home)) == mount_point else mount_point) / KEPT_FOLDER / home.name
    _make_private(real_path(kept_in.parent), 0, 0)
    for folder in (home / _SYNCTHING_HOME, kept_in):
        _make_private(real_path(folder), owner.st_uid, owner.st_gid)
    record = FolderRecord(
        share=settings.share,
        real_path=str(path),
        mount_point=str(mount_point),
        identity=_identity(path),
        owner=_named_owner(owner),
        uid=owner.st_uid,
        gid=owner.st_gid,
        kept_in=str(real_path(kept_in)),
    )
    if record != earlier:
        StateFile.optional(FolderRecord, home / _RECORD_FILE).save(record)
    return OwnedFolder(settings, record)


def forget(settings: AgentSettings) -> None:
    """Remove Syncthing's files of a former upload folder. Uploads and kept files stay. Raises OSError."""
    if record := load_record(settings):
        with suppress(OSError), scoped(open_folder(Path(record.real_path))) as top:
            os.rmdir(MARKER, dir_fd=top)
            os.unlink(IGNORE_FILE, dir_fd=top)
    with suppress(FileNotFoundError):
        shutil.rmtree(settings.home)


def _has_index(earlier: OwnedFolder) -> bool:
    """Return whether Syncthing's index describes the files that the folder of the `earlier` start has now."""
    with suppress(FileNotFoundError):
        is_same = _identity(real_path(Path(earlier.named_path))) == earlier.record.identity
        return is_same and not earlier.wants_refill()
    return False


def _begin_anew(home: Path, top: int, owner: os.stat_result) -> None:
    """Delete Syncthing's key and index in `home`, and then mark the open folder `top`, whose status is `owner`."""
    with suppress(FileNotFoundError):
        shutil.rmtree(home / _SYNCTHING_HOME)
    sync_folder(home)
    with suppress(FileExistsError):
        os.mkdir(MARKER, 0o700, dir_fd=top)
    os.chown(MARKER, owner.st_uid, owner.st_gid, dir_fd=top, follow_symlinks=False)
    sync_folder(Path(through(top)))


def _make_folder(path: Path, owner: FolderOwner | None) -> None:
    """Make the missing folder `path` for `owner`. Raises Halted if this node has no such owner."""
    if owner is None:
        raise Halted(AgentState.MISSING)
    try:
        uid = int(owner.user) if owner.user.isdecimal() else pwd.getpwnam(owner.user).pw_uid
        gid = int(owner.group) if owner.group.isdecimal() else grp.getgrnam(owner.group).gr_gid
    except KeyError:
        raise Halted(AgentState.MISSING) from None
    with scoped(open_folder(path, make=True, mode=0o755)) as top:
        os.chown(through(top), uid, gid)
        os.chmod(through(top), owner.mode & 0o777)


def _give_to_owner(top: int, settings: AgentSettings) -> None:
    """Give the files of the open folder `top` to the user that `settings` name, as after a copy or a restore."""
    if not settings.user:
        return
    try:
        account = pwd.getpwnam(settings.user)
    except KeyError:
        raise Halted(AgentState.MISSING) from None
    present = os.fstat(top)
    if (present.st_uid, present.st_gid) != (account.pw_uid, account.pw_gid):  # Either number may fit by chance.
        change_owners(top, {present.st_uid: account.pw_uid}, {present.st_gid: account.pw_gid})


def _make_private(path: Path, uid: int, gid: int) -> None:
    """Make the folder `path` unless it exists, and let only the user `uid` enter it. Its files go to a new user."""
    with scoped(open_folder(path, make=True, mode=0o700)) as top:
        present = os.fstat(top)
        if path.name != KEPT_FOLDER and present.st_uid != uid:
            change_owners(top, {present.st_uid: uid}, {})
        os.chown(through(top), uid, gid)
        os.chmod(through(top), 0o700)


def _named_owner(status: os.stat_result) -> FolderOwner:
    """Return the owner of the folder with `status` by name, because nodes number their users differently."""
    user, group = str(status.st_uid), str(status.st_gid)
    with suppress(KeyError):
        user = pwd.getpwuid(status.st_uid).pw_name
    with suppress(KeyError):
        group = grp.getgrgid(status.st_gid).gr_name
    return FolderOwner(user, group, stat.S_IMODE(status.st_mode))


def _mount_point(path: Path) -> Path:
    """Return the mount point of the file system that holds the real `path`, or would hold it."""
    way = MountTable().way_to(path)
    return way[-1].path if way else Path("/")


def _identity(path: Path) -> str:
    """Return the inode numbers and birth times of the folder `path` and of its marker. No copy has the same."""
    parts: list[int] = []
    for place in (path, path / MARKER):
        answer = libc.buffer(256)
        libc.call("statx", _AT_CWD, os.fsencode(place), _NO_FOLLOW, _INODE_AND_BIRTH, answer)
        parts += _STATX.unpack_from(answer)
    return " ".join(map(str, parts))
