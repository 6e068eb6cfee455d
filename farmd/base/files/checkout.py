# SPDX-License-Identifier: Apache-2.0
"""Decides which files of a developer's folder make a release. Applications, stacks and sites all ask `left_out`."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path, PurePath
from typing import TYPE_CHECKING

from farmd.base.files.links import open_name

if TYPE_CHECKING:
    from pathspec import GitIgnoreSpec

REPOSITORIES = (".git", ".hg", ".svn")
_LITTER = ("__pycache__", ".DS_Store")
_GIT = ("git", "--no-pager", "-c", "core.fsmonitor=false", "-c", "safe.directory=*")
"""The folder may be another user's, so its repository's settings must start no program."""
_GIT_S = 60
_IGNORE_FILE_BYTES = 1 << 20


def left_out(folder: Path, *, needed: Collection[str] = (), is_built_on_nodes: bool = False) -> set[str]:
    """Return the names below `folder` that belong to no release. A folder's name stands for all in it.

    These are repositories, what git ignores, and `.env` files. If the release `is_built_on_nodes`, they are also
    virtual environments and `node_modules`. What git tracks stays, and so do the names `needed` with all below them;
    "." is `folder` itself. No link is followed. Raises OSError.
    """
    folder = folder.resolve()
    above_needed = {str(parent) for name in needed for parent in PurePath(name).parents}
    names = set()
    pending = [("", _top_rules(folder), "." in needed)]
    while pending:
        prefix, rules, is_all_needed = pending.pop()
        entries = _entries(folder / prefix)
        if prefix:
            rules = rules.within(folder / prefix, [entry.name for entry in entries])
        for entry in entries:
            name = prefix + entry.name
            is_needed = is_all_needed or name in needed
            is_private = not is_needed and rules.is_private(entry, is_built_on_nodes=is_built_on_nodes)
            if entry.name in REPOSITORIES or (is_private and name not in above_needed):
                names.add(name)
            elif entry.is_dir(follow_symlinks=False):
                pending.append((f"{name}/", replace(rules, ignores_all=is_private), is_needed))
    return names


def commit_note(folder: Path) -> str:
    """Return the short id and the subject of the commit that is checked out in `folder`; "" if it has none."""
    with suppress(OSError):
        return _ask_git(folder, "log", "-1", "--no-show-signature", "--format=%h %s").decode(errors="replace").strip()
    return ""


@dataclass(frozen=True, slots=True)
class _Rules:
    """The ignore rules of a folder: git's answer, or else the patterns of the ignore files. Paths are absolute."""

    has_git_answered: bool = False
    tracked: Collection[str] = ()
    """The files that git tracks, and the folders above them."""
    ignored: Collection[str] = ()
    patterns: tuple[tuple[Path, GitIgnoreSpec], ...] = ()
    """Each with the folder that it applies to, the nearest first."""
    ignores_all: bool = False

    def within(self, folder: Path, names: Collection[str]) -> _Rules:
        """Return the rules for the subfolder `folder`, which holds `names`."""
        if ".git" in names:
            with suppress(OSError):
                return replace(_rules_of_git(folder), ignores_all=self.ignores_all)
        elif self.has_git_answered or ".gitignore" not in names:
            return self
        patterns = (*_patterns_of(folder), *self.patterns)
        return _Rules(patterns=patterns, ignores_all=self.ignores_all)

    def is_private(self, entry: os.DirEntry[str], *, is_built_on_nodes: bool) -> bool:
        if entry.name in _LITTER:
            return True
        if entry.path in self.tracked:
            return False
        if entry.name == ".env" or entry.name.startswith(".env."):
            return True
        if is_built_on_nodes and _is_built(entry):
            return True
        return self.ignores(entry)

    def ignores(self, entry: os.DirEntry[str]) -> bool:
        if self.ignores_all or entry.path in self.ignored:
            return True
        path = f"{entry.path}/" if entry.is_dir(follow_symlinks=False) else entry.path
        for folder, patterns in self.patterns:
            verdict = patterns.check_file(path.removeprefix(str(folder))).include
            if verdict is not None:
                return verdict
        return False


def _top_rules(folder: Path) -> _Rules:
    """Return the rules for the top of a release. Rules that ignore all of it do not count: it is a build's output."""
    try:
        rules = _rules_of_git(folder)
    except OSError:  # No repository is around it, or this machine has no git.
        rules = _Rules(patterns=(*_patterns_of(folder), *_patterns_above(folder)))
    if os.path.lexists(folder / ".git"):
        return rules
    visible = [entry for entry in _entries(folder) if not entry.name.startswith(".")]
    if all(map(rules.ignores, visible)):
        rules = _Rules(patterns=tuple(_patterns_of(folder)))
    return _Rules() if all(map(rules.ignores, visible)) else rules


def _entries(folder: Path) -> list[os.DirEntry[str]]:
    with os.scandir(folder) as entries:
        return list(entries)


def _is_built(entry: os.DirEntry[str]) -> bool:
    if entry.name == "node_modules":
        return True
    return entry.is_dir(follow_symlinks=False) and os.path.exists(f"{entry.path}/pyvenv.cfg")


def _rules_of_git(folder: Path) -> _Rules:
    ignored = _list_files(folder, "--others", "--ignored", "--exclude-standard", "--directory")
    tracked = set()
    for path in _list_files(folder, "--cached"):
        while path not in tracked:
            tracked.add(path)
            path = os.path.dirname(path)
    return _Rules(has_git_answered=True, tracked=tracked, ignored=ignored, ignores_all=str(folder) in ignored)


def _list_files(folder: Path, *options: str) -> set[str]:
    names = os.fsdecode(_ask_git(folder, "ls-files", "-z", *options)).split("\0")
    return {os.path.normpath(f"{folder}/{name}") for name in names if name}


def _patterns_above(folder: Path) -> Iterator[tuple[Path, GitIgnoreSpec]]:
    way = [folder, *folder.parents]
    tops = [index for index, place in enumerate(way) if os.path.lexists(place / ".git")]
    for place in way[1 : tops[0] + 1] if tops else ():
        yield from _patterns_of(place)


def _patterns_of(folder: Path) -> Iterator[tuple[Path, GitIgnoreSpec]]:
    """Yield the patterns of the ignore files in `folder`. As for git, a link is no such file."""
    for path in (folder / ".gitignore", folder / ".git/info/exclude"):
        if path.is_file() and not path.is_symlink():
            with open(open_name(path, os.O_RDONLY | os.O_NONBLOCK), "rb") as file:
                text = os.fsdecode(file.read(_IGNORE_FILE_BYTES)).removeprefix("\ufeff")
            yield folder, _compile(text.replace("\r\n", "\n").split("\n"))


def _compile(lines: list[str]) -> GitIgnoreSpec:
    from pathspec import GitIgnoreSpec

    patterns = GitIgnoreSpec([])
    for line in lines:
        with suppress(ValueError):  # For git, a malformed pattern matches nothing.
            patterns += GitIgnoreSpec.from_lines([line])
    return patterns


def _ask_git(folder: Path, *arguments: str) -> bytes:
    """Run git with `arguments` in `folder`, and return its output, which may hold any file name. Raises OSError."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("GIT_")}
    environment["GIT_ALLOW_PROTOCOL"] = ""
    try:
        return subprocess.run(
            [*_GIT, *arguments], input=b"", capture_output=True, env=environment, cwd=folder, timeout=_GIT_S, check=True
        ).stdout
    except subprocess.SubprocessError as error:
        raise OSError(str(error)) from error
