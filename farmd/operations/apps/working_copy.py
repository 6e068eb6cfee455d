# SPDX-License-Identifier: Apache-2.0
"""Copies the files of a release out of a developer's folder, without what belongs only to that machine."""

from __future__ import annotations

import os
import shutil
import stat
import subprocess
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path, PurePath

from farmd.base.errors import reason_and_file
from farmd.config.app.values import APP_FILE
from farmd.findings.catalogue.applications import RELEASE_NOT_COPIED
from farmd.operations import archive

_NEVER = (".git", ".hg", ".svn", "__pycache__", ".DS_Store")
_GIT = ("git", "--no-pager", "-c", "core.fsmonitor=false", "-c", "safe.directory=*")
"""The folder may be another user's, so its repository's settings must start no program."""


@dataclass(frozen=True, slots=True)
class CopiedRelease:
    """A private copy of a release, for `archive.remove_unpacked`."""

    folder: Path
    left_out: list[str]
    """The names that were not copied because they look local. Those that git ignores are not listed."""


def copy_release(source: Path, *, is_built_on_nodes: bool, uploads: Collection[str] = ()) -> CopiedRelease:
    """Copy the release in the folder `source`. No link is followed. Raises FarmError.

    In a git repository, what git ignores is left out. So are `.env` files that git does not track, and, if the release
    `is_built_on_nodes`, such virtual environments and `node_modules`. So are the folders `uploads`.
    """
    top = archive.make_private_folder()
    try:
        copier = _Copier(source, top / "files", uploads, is_built_on_nodes=is_built_on_nodes)
        copier.copy()
    except BaseException as error:
        shutil.rmtree(top, ignore_errors=True)
        if isinstance(error, OSError):
            raise RELEASE_NOT_COPIED.error(source=source, cause=reason_and_file(error)) from error
        raise
    return CopiedRelease(top / "files", sorted(copier.left_out))


def commit_note(source: Path) -> str:
    """Return the short id and the subject of the commit that is checked out in `source`; "" if it has none."""
    with suppress(OSError):
        return _ask_git(source, "log", "-1", "--no-show-signature", "--format=%h %s").decode(errors="replace").strip()
    return ""


class _Copier:
    """Walks a folder, and copies the entries that belong to its release."""

    def __init__(self, source: Path, target: Path, uploads: Collection[str], *, is_built_on_nodes: bool) -> None:
        self._uploads = uploads
        self._source = source
        self._target = target
        self._is_built_on_nodes = is_built_on_nodes
        self._tracked: set[PurePath] = set()
        """The files that git tracks, and the folders above them."""
        self._ignored: set[PurePath] = set()
        self.left_out: list[str] = []

    def copy(self) -> None:
        """Copy the release. Raises OSError."""
        with suppress(OSError):  # No repository is around it, or the node has no git.
            self._read_repository(PurePath())
        if PurePath(APP_FILE) in self._ignored or PurePath() in self._ignored:  # A build's output, as in dist/.
            self._ignored.clear()

        def fail(error: OSError) -> None:
            """Raise the error of a folder that cannot be read, which `fwalk` would skip."""
            raise error

        for path, folders, files, parent in os.fwalk(self._source, onerror=fail):
            folder = PurePath(path).relative_to(self._source)
            if ".git" in (*folders, *files) and shutil.which("git") and (folder.parts or not self._tracked):
                self._read_repository(folder)
            (self._target / folder).mkdir(0o755)
            folders[:] = [name for name in folders if self._is_wanted(folder / name, parent)]
            for name in (*folders, *(name for name in files if self._is_wanted(folder / name, parent))):
                _copy_entry(name, parent, self._target / folder / name)

    def _read_repository(self, folder: PurePath) -> None:
        """Ask git which files below `folder` it tracks, and which it ignores. Raises OSError."""
        ignored = self._list_files(folder, ["--others", "--ignored", "--exclude-standard", "--directory"])
        self._ignored.update(ignored)
        for name in self._list_files(folder, ["--cached"]):
            self._tracked.update((name, *name.parents))

    def _list_files(self, folder: PurePath, options: Sequence[str]) -> list[PurePath]:
        """Return the names that `git ls-files` prints in `folder` with these `options`. Raises OSError."""
        output = _ask_git(self._source / folder, "ls-files", "-z", *options)
        return [folder / os.fsdecode(name) for name in output.split(b"\0") if name]

    def _is_wanted(self, name: PurePath, parent: int) -> bool:
        """Return whether the entry `name`, which lies in the open directory `parent`, belongs to the release."""
        if name.name in _NEVER or str(name) in self._uploads or (name in self._ignored and name not in self._tracked):
            return False
        is_secret = name.name == ".env" or name.name.startswith(".env.")
        is_built = name.name == "node_modules" or os.access(f"{name.name}/pyvenv.cfg", os.F_OK, dir_fd=parent)
        if name not in self._tracked and (is_secret or (is_built and self._is_built_on_nodes)):
            self.left_out.append(str(name))
            return False
        return True


def _copy_entry(name: str, parent: int, target: Path) -> None:
    """Copy the file or link `name` of the open directory `parent` to `target`. Other kinds of entries are skipped."""
    status = os.lstat(name, dir_fd=parent)
    if stat.S_ISLNK(status.st_mode):
        target.symlink_to(os.readlink(name, dir_fd=parent))
    elif stat.S_ISREG(status.st_mode):
        descriptor = os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=parent)
        with open(descriptor, "rb") as original, target.open("xb") as copy:
            shutil.copyfileobj(original, copy)
        target.chmod(0o755 if status.st_mode & stat.S_IXUSR else 0o644)


def _ask_git(folder: Path, *arguments: str) -> bytes:
    """Run git with `arguments` in `folder`, and return its output. Raises OSError if it fails."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("GIT_")}
    environment["GIT_ALLOW_PROTOCOL"] = ""
    end = subprocess.run(
        [*_GIT, *arguments], stdin=subprocess.DEVNULL, capture_output=True, env=environment, cwd=folder
    )
    if end.returncode:
        raise OSError(f"git: {end.stderr.decode(errors='replace').strip()}")
    return end.stdout
