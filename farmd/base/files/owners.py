# SPDX-License-Identifier: Apache-2.0
"""Gives files to their owner by name, where a user or group has another number on each server."""

from __future__ import annotations

import errno
import grp
import os
import pwd
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress

from farmd.base.files.handles import scoped

IdsByName = Mapping[str, Sequence[int]]
"""For each user, or each group: the numbers that it has on a module's servers."""
_DYNAMIC = range(61184, 65520)
"""systemd lends these numbers to units with DynamicUser=, and gives such a unit its files at each start."""
_NOBODY = 65534
_FIRST_PERSON = 1000
"""Packages get lower numbers for their accounts, in the order of their installation."""


def is_lent(number: int) -> bool:
    """Return whether the uid or gid `number` is one that systemd assigns (DynamicUser=), or that of nobody."""
    return number in _DYNAMIC or number == _NOBODY


def user_id(name: str) -> int | None:
    """Return the uid of the user `name` on this server; None if there is no such user."""
    with suppress(KeyError):
        return pwd.getpwnam(name).pw_uid
    return None


def group_id(name: str) -> int | None:
    """Return the gid of the group `name` on this server; None if there is no such group."""
    with suppress(KeyError):
        return grp.getgrnam(name).gr_gid
    return None


def to_local(ids: IdsByName, local_id: Callable[[str], int | None]) -> dict[int, int]:
    """Return a map from the uids or gids that names have on other servers to those that they have on this server.

    `ids` lists each name's numbers on all servers, and `local_id` looks a name up on this server. Root is left out. So
    is a name whose local number is not listed: the other server could not undo that change.
    """
    local_ids = {name: local_id(name) for name in ids}
    return {
        foreign: local
        for name, local in local_ids.items()
        if local in ids[name] and local
        for foreign in ids[name]
        if foreign != local
    }


def give_to_local_owners(top: int, user_ids: IdsByName, group_ids: IdsByName) -> None:
    """Change the owners of the open folder `top` and all below it to the ids that their names have on this server.

    `user_ids` and `group_ids` list each name's numbers on all servers; other owners stay. No link is followed. The work
    may be interrupted and repeated on either server: no number has two names. Raises OSError.
    """
    change_owners(top, to_local(user_ids, user_id), to_local(group_ids, group_id))


def give_all_to(top: int, user: str) -> None:
    """Give the open folder `top` and all below it to `user`, unless that has `top` and the entries right in it.

    No link is followed. The work may be interrupted, and repeated on a server where `user` has another number: `top` is
    root's meanwhile. Raises OSError.
    """
    try:
        account = pwd.getpwnam(user)
    except KeyError:
        raise OSError(errno.ENOENT, "there is no such user", user) from None
    ids = (account.pw_uid, account.pw_gid)

    def is_given(name: str, folder: int) -> bool:
        with suppress(FileNotFoundError):
            file_stat = os.stat(name, dir_fd=folder, follow_symlinks=False)
            return (file_stat.st_uid, file_stat.st_gid) == ids
        return True

    with scoped(os.open(".", os.O_RDONLY | os.O_DIRECTORY, dir_fd=top)) as readable:
        if all(is_given(name, top) for name in (".", *os.listdir(readable))):
            return
    os.chown(".", 0, account.pw_gid, dir_fd=top)
    for _, folders, files, fd in os.fwalk(".", onerror=_raise_unless_gone, dir_fd=top):
        for name in (name for name in (*folders, *files) if not is_given(name, fd)):
            with suppress(FileNotFoundError):
                os.chown(name, *ids, dir_fd=fd, follow_symlinks=False)
    os.chown(".", *ids, dir_fd=top)


def _raise_unless_gone(error: OSError) -> None:
    if not isinstance(error, FileNotFoundError):
        raise error


def change_owners(top: int, users: Mapping[int, int], groups: Mapping[int, int]) -> None:
    """Replace the uids in `users` and the gids in `groups`, in the open folder `top` and all below it.

    Both map an old id to a new one. No link is followed. Raises OSError.
    """
    for _, folders, files, fd in os.fwalk(".", onerror=_raise_unless_gone, dir_fd=top) if users or groups else ():
        for name in (".", *folders, *files):  # A link to a folder is among `folders`.
            with suppress(FileNotFoundError):
                file_stat = os.stat(name, dir_fd=fd, follow_symlinks=False)
                if file_stat.st_uid in users or file_stat.st_gid in groups:
                    uid, gid = users.get(file_stat.st_uid, -1), groups.get(file_stat.st_gid, -1)
                    os.chown(name, uid, gid, dir_fd=fd, follow_symlinks=False)


def owners_of(
    folders: Sequence[str], users: Iterable[str], *, inside: bool = False
) -> tuple[dict[str, int], dict[str, int]]:
    """Return the uids and the gids, by name, of the owners of `folders` and of the accounts `users`. Raises OSError.

    Left out are root, numbers without a name, and those that systemd lends. `inside` adds the system's accounts that
    own a subfolder: a spool often is root's, and its queues are the service's.
    """
    id_pairs = [(folder_stat.st_uid, folder_stat.st_gid) for folder_stat in map(os.stat, folders)]
    for entry in (entry for folder in folders if inside for entry in os.scandir(folder)):
        with suppress(FileNotFoundError):
            if entry.is_dir(follow_symlinks=False) and max(entry.stat().st_uid, entry.stat().st_gid) < _FIRST_PERSON:
                id_pairs.append((entry.stat().st_uid, entry.stat().st_gid))
    for name in users:
        with suppress(KeyError):
            id_pairs.append(((account := pwd.getpwnam(name)).pw_uid, account.pw_gid))
    return (
        _named((uid for uid, _ in id_pairs), lambda uid: pwd.getpwuid(uid).pw_name),
        _named((gid for _, gid in id_pairs), lambda gid: grp.getgrgid(gid).gr_name),
    )


def _named(numbers: Iterable[int], name_of: Callable[[int], str]) -> dict[str, int]:
    """Return the uids or gids in `numbers`, keyed by the names that `name_of` gives them.

    Root, nobody, systemd's dynamic ids and ids without a name (`name_of` raises KeyError) are left out.
    """
    named = {}
    for number in (candidate for candidate in numbers if candidate and not is_lent(candidate)):
        with suppress(KeyError):
            named[name_of(number)] = number
    return named
