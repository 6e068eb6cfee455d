# SPDX-License-Identifier: Apache-2.0
"""Where services have their data. farmd may not look into the folders of others, so this is a program of its own.

    python -m farmd.host.datafolders find PID PATH...     the folders that the service of a main process uses
    python -m farmd.host.datafolders linked PATH...       these folders, and those to which links in them lead
    python -m farmd.host.datafolders outside PATH...      where any links lead out of them: to data, and to nothing
    python -m farmd.host.datafolders make PATH...         where these folders are here, and which are mount points
    python -m farmd.host.datafolders parents PATH...      the owners and modes of the folders above them
    python -m farmd.host.datafolders like PARENTS PATH... makes the missing folders above them, as in such an answer
    python -m farmd.host.datafolders weigh PATH...        the bytes of all files in them; at least so many, after 5 s
    python -m farmd.host.datafolders missing PATH...      those that are no folders
    python -m farmd.host.datafolders room PATH            the bytes that are free on its file system
    python -m farmd.host.datafolders holds PATH BYTES     why a file there could never be so large; "" if it could
    python -m farmd.host.datafolders origin PATH...       what copies of the same data have in common; who works in them
    python -m farmd.host.datafolders owners USER,.. PATH... the users and groups that own them, with their numbers
    python -m farmd.host.datafolders inside USER,.. PATH... the same, and the system's accounts that own a subfolder
    python -m farmd.host.datafolders give IDS PATH...     gives all in them its owner's number on this server
    python -m farmd.host.datafolders assign USER PATH...  gives all in them to that user

It prints one answer as JSON and ends, so farmd runs it like any tool (`farmd.host.command`); `farmd.base.net.rpc` is
for processes that stay.

A folder may be behind a link, as after a move to a larger disk. It keeps the name by which the service knows it, as
another server may have no such link. farmd trusts a link only if it is root's, or leads to a folder of its own owner.
"""

from __future__ import annotations

import json
import os
import shutil
import stat
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from farmd.base.errors import reason
from farmd.base.files import btrfs
from farmd.base.files.handles import scoped
from farmd.base.files.links import may_lead, open_folder, read_link, real_path
from farmd.base.files.mount_table import MountTable
from farmd.base.files.owners import give_all_to, give_to_local_owners, owners_of
from farmd.base.files.parents import describe_parents, make_parents
from farmd.base.files.walk import names_below
from farmd.base.findings.catalogue.system import FOLDERS_NOT_EXAMINED
from farmd.base.lack import may_be_gone
from farmd.base.phrases import in_bytes
from farmd.host import systemd
from farmd.host.cgroups import group_of, mount, processes_in

_CONTAINERS = ("/var/lib/containers", "/var/lib/docker", "/var/lib/rancher/k3s/agent")
_NO_DATA = ("/dev", "/etc", "/proc", "/run", "/sys", "/tmp", "/usr", "/var/tmp", *_CONTAINERS)
"""Files below these folders are recreated, or are the same on each server."""
_PROGRAMS = ("/usr/bin", "/usr/lib", "/usr/lib64", "/usr/libexec", "/usr/sbin", "/usr/share")
_MEMORY = ("devtmpfs", "hugetlbfs", "ramfs", "tmpfs")
_NETWORK = ("ceph", "cifs", "fuse.glusterfs", "gfs2", "nfs", "nfs4", "ocfs2", "smb3")
SHARED = ("/", "/etc", "/home", "/mnt", "/opt", "/root", "/srv", "/var", "/var/lib", "/var/log")
"""Folders that belong to no single service."""


async def ask(*words: str) -> Any:
    """Run this module as a program outside farmd's sandbox with the arguments `words`, and return its JSON answer.

    Raises FarmError.
    """
    argv = [sys.executable, "-P", "-m", __name__, *words]
    end = await systemd.run_unconfined(argv, "farmd looks for data", "Name the folders with --directory")
    if end.failure:
        raise FOLDERS_NOT_EXAMINED.error(folders=" ".join(words[1:]), cause=end.failure)
    return json.loads(end.output)


async def works_elsewhere(pid: int, folder: str) -> str:
    """Return the working directory of the process `pid` if it lies outside `folder`, else ""."""
    end = await systemd.run_unconfined(["readlink", "-f", folder, f"/proc/{pid}/cwd"], "farmd looks for data")
    real_folder, working_directory, *_ = [*end.output.splitlines(), "", ""]
    return "" if Path(working_directory).is_relative_to(real_folder) else working_directory


def find(pid: int, usual: Iterable[str]) -> list[str]:
    """Return the data folders of the service whose main process is `pid`.

    Those are its working directory, where links in there lead, and where it has files open for writing.

    `usual` are places where such a service often works. Empty if the process works in no folder that may hold its data.
    """
    works_in = os.readlink(f"/proc/{pid}/cwd")
    no_data = {*_NO_DATA, *_PROGRAMS} - {"/usr"}  # What is built from source works in /usr/local.
    if works_in in SHARED or is_in_memory(works_in) or any(map(Path(works_in).is_relative_to, no_data)):
        return []
    arguments = Path(f"/proc/{pid}/cmdline").read_text(errors="replace").split("\0")
    names = [word[word.find("/") :] for word in arguments if "/" in word]
    place = next((name for name in (*names, *usual) if os.path.realpath(name) == works_in), works_in)
    folders = linked([place.rstrip("/")])
    for folder in sorted({os.path.dirname(path) for path in open_for_writing(_processes(pid))}):
        if folder not in SHARED and _is_new(folder, folders) and not is_in_memory(folder):
            folders.append(folder)
    return folders


def is_in_memory(folder: str) -> bool:
    """Return whether `folder` is on a memory file system, which does not outlast a reboot."""
    table = MountTable(Path("/proc/1"))  # farmd's own sandbox hides /home behind such a one.
    return any(entry.mount.kind in _MEMORY for entry in table.way_to(Path(os.path.realpath(folder)))[-1:])


def linked(folders: Sequence[str], *, trusted_only: bool = True) -> list[str]:
    """Return `folders`, and the other data folders to which symbolic links in them lead.

    Examples are PostgreSQL's log and tablespaces, and MariaDB's databases.
    """
    reached = list(folders)
    for folder in folders:
        for link in _links(folder):
            target = os.path.normpath(os.path.join(os.path.dirname(link), os.readlink(link)))
            if not _is_new(target, reached):
                continue
            if not trusted_only or (_is_trusted(Path(link), Path(target)) and not is_in_memory(target)):
                reached.append(target)
    return reached


def outside(folders: Sequence[str]) -> tuple[list[str], list[str]]:
    """Return the places outside `folders` to which symbolic links in them lead, trusted or not.

    The result is (folders that hold data, targets that are empty or missing).
    """
    reached = linked(folders, trusted_only=False)[len(folders) :]
    held = [target for target in reached if set(os.listdir(target)) - {"lost+found"}]
    ignored = [*_NO_DATA, *map(os.path.realpath, folders)]
    dangling = {os.path.realpath(link) for folder in folders for link in _links(folder) if not os.path.exists(link)}
    missing = {target for target in dangling if not any(map(Path(target).is_relative_to, ignored))}
    return held, sorted({*reached, *missing} - {*held})


def _is_trusted(link: Path, target: Path) -> bool:
    """Return whether the symbolic `link` still leads to `target`, and may be trusted to choose a folder to mirror.

    It is trusted if it belongs to root, or to the owner of `target`.
    """
    with suppress(OSError):
        folder = real_path(link.parent)
        if (owner_and_text := read_link(folder / link.name)) is not None:
            owner, text = owner_and_text
            is_unchanged = Path(os.path.normpath(link.parent / text)) == target
            return is_unchanged and may_lead(owner, real_path(target))
    return False


def make(folders: Sequence[str]) -> list[tuple[str, bool]]:
    """Create the missing `folders`, and return (real path, is a mount point) for each. Raises OSError."""
    real_paths = [str(real_path(Path(folder))) for folder in folders]
    for folder in real_paths:
        os.close(open_folder(Path(folder), make=True))
    return [(folder, btrfs.is_mount_point(Path(folder))) for folder in real_paths]


def weigh(folders: Sequence[str], within_s: float = 5.0) -> int:
    """Return the bytes on disk of the files in `folders`; after `within_s` seconds, the sum so far."""
    end_s, used = time.monotonic() + within_s, 0
    for folder in {os.path.realpath(path) for path in folders}:
        for _, status in names_below(folder):
            if time.monotonic() > end_s:
                return used
            if not stat.S_ISDIR(status.st_mode):
                used += status.st_blocks * 512
    return used


def holds(folder: str, size_bytes: int) -> str:
    """Return why a file in `folder` could never have `size_bytes`, or "" if it could.

    This tries a nameless, sparse file of that size.
    """
    if size_bytes > (total := shutil.disk_usage(folder).total):
        return f"it has only {in_bytes(total)} in all"
    try:
        with scoped(os.open(folder, os.O_TMPFILE | os.O_RDWR | os.O_CLOEXEC, 0o600)) as file:
            os.ftruncate(file, size_bytes)
    except OSError as error:
        return reason(error)
    return ""


def origin(folders: Sequence[str]) -> tuple[int, bool]:
    """Return when the oldest file directly in `folders` was written, and whether a program works there.

    The time is in microseconds since 1970, 0 if there is no file. Copies of the same data have the same time. For
    that, files dated to a whole second are ignored: they come from packages, and are alike on every server.
    """
    real = [Path(os.path.realpath(folder)) for folder in folders if os.path.isdir(folder)]
    written = [entry.stat().st_mtime_ns // 1000 for folder in real for entry in os.scandir(folder) if entry.is_file()]
    places = []
    for link in Path("/proc").glob("[0-9]*/cwd"):
        with may_be_gone():
            places.append(Path(os.readlink(link)))
    is_used = any(place.is_relative_to(folder) for place in places for folder in real)
    return min((written_us for written_us in written if written_us % 1_000_000), default=0), is_used


def give(ids: str, folders: Sequence[str]) -> None:
    """Change the owner and group of all files in `folders` to the ids that these accounts have on this server.

    `ids` is JSON: a module's `user_ids` and `group_ids`, which tell the account behind each present id. Raises OSError.
    """
    for folder in folders:
        with scoped(open_folder(real_path(Path(folder)))) as top:
            give_to_local_owners(top, *json.loads(ids))


def assign(user: str, *folders: str) -> None:
    """Give all files in `folders` to `user`. Raises OSError."""
    for folder in folders:
        with scoped(open_folder(real_path(Path(folder)))) as top:
            give_all_to(top, user)


def _links(folder: str) -> Iterator[str]:
    with may_be_gone():
        for entry in list(os.scandir(folder)):
            if entry.is_symlink():
                yield entry.path
            elif entry.is_dir():
                with may_be_gone():
                    # Close the folder first: the caller may hang at a link, and would keep a mirror in use.
                    yield from [inner.path for inner in os.scandir(entry.path) if inner.is_symlink()]


def _is_new(folder: str, chosen: Iterable[str]) -> bool:
    """Return whether `folder` may hold data, and neither lies in nor contains one of the folders `chosen`."""
    real = Path(os.path.realpath(folder))
    real_chosen = [Path(os.path.realpath(path)) for path in chosen]
    if not os.path.isdir(real) or _is_on_network(real):
        return False
    is_inside = any(real.is_relative_to(top) for top in (*map(Path, _NO_DATA), *real_chosen))
    return not is_inside and all(real not in path.parents for path in real_chosen)


def _is_on_network(folder: Path) -> bool:
    return any(entry.mount.kind in _NETWORK for entry in MountTable().way_to(folder)[-1:])


def _processes(pid: int) -> list[int]:
    """Return the ids of all processes of the service that the process `pid` belongs to."""
    return processes_in(mount() / group_of(pid).strip("/"))


def open_for_writing(processes: Iterable[int], counts: Callable[[str], bool] = lambda _: True) -> Iterator[str]:
    """Yield the paths of the files that `processes` have open for writing, and that `counts` accepts.

    Files opened for appending are taken for logs and left out.
    """
    for pid in processes:
        with may_be_gone():
            for file in os.listdir(f"/proc/{pid}/fd"):
                with may_be_gone():
                    link = f"/proc/{pid}/fd/{file}"
                    if not (path := os.readlink(link)).startswith("/") or not counts(path):
                        continue
                    flags = int(Path(f"/proc/{pid}/fdinfo/{file}").read_text().split()[3], 8)
                    status = os.stat(link)
                    writes = flags & os.O_ACCMODE and not flags & os.O_APPEND and stat.S_ISREG(status.st_mode)
                    if writes and os.path.samestat(os.stat(path), status):  # A container's paths are not this server's.
                        yield path


def main() -> None:
    """Carry out the verb on the command line, and print its answer as JSON."""
    verb, *words = sys.argv[1:]
    verbs: dict[str, Callable[[Sequence[str]], object]] = {"linked": linked, "make": make}
    verbs |= {"weigh": weigh, "origin": origin, "room": lambda folders: shutil.disk_usage(folders[0]).free}
    verbs["outside"] = outside
    verbs["missing"] = lambda folders: [folder for folder in folders if not os.path.isdir(folder)]
    verbs["parents"] = describe_parents
    verbs["like"] = lambda arguments: make_parents(arguments[1:], json.loads(arguments[0]))
    verbs["owners"] = lambda arguments: owners_of(arguments[1:], arguments[0].split(","))
    verbs["inside"] = lambda arguments: owners_of(arguments[1:], arguments[0].split(","), inside=True)
    verbs["give"] = lambda arguments: give(arguments[0], arguments[1:])
    verbs["assign"] = lambda arguments: assign(*arguments)
    verbs["holds"] = lambda arguments: holds(arguments[0], int(arguments[1]))
    try:
        answer = find(int(words[0]), words[1:]) if verb == "find" else verbs[verb](words)
    except OSError as error:
        sys.exit(f"{error.filename}: {reason(error)}")
    json.dump(answer, sys.stdout)


if __name__ == "__main__":
    main()
