# SPDX-License-Identifier: Apache-2.0
"""Picks the long tests of a change: `make test-changed`. In doubt it picks more."""

from __future__ import annotations

import re
import subprocess
import sys
import textwrap
from collections import defaultdict
from dataclasses import dataclass
from fnmatch import fnmatchcase
from functools import cached_property
from pathlib import Path, PurePosixPath

from tests.long import FOLDERS
from tests.long.subjects import SUBJECTS

UPSTREAMS = ("upstream/main", "main@{upstream}", "origin/main", "main")
"""The first that exists counts. In a fork, `origin` is not the project."""
_MANY_SUBJECTS = {"*", "lab/*", "servers/*"}
"""These patterns do not say what a file is about."""
_TEST_CODE = ("tests/", "bench/")
_MODULE = re.compile(r"\b(?:tests|bench)(?:\.\w+)+")
_FROM_IMPORT = re.compile(r"(?m)^\s*from ((?:tests|bench)[\w.]*) import (\([^)]*\)|.*)")


@dataclass(frozen=True)
class Pick:
    """The test files that a changed path asks for."""

    why: str
    files: frozenset[str] = frozenset()


class Picker:
    """Knows the test files below `root`, and what they import."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self.files = [name for folder in FOLDERS for name in self._find(f"tests/{folder}", "test_*.py")]

    def pick(self, path: str) -> Pick:
        if path.startswith(_TEST_CODE):
            return self._pick_for_test_code(path)
        subject = subject_of(path)
        if subject is None:
            return Pick("tests/long/subjects.py does not know this, so all run", frozenset(self.files))
        if not SUBJECTS[subject]:
            return Pick("no long test depends on this")
        files = self.named_by(SUBJECTS[subject])
        if path.startswith("farmd/"):
            files |= self._below(str(PurePosixPath("tests/unit", *PurePosixPath(subject).parts[1:])))
        if path.startswith(("farmd/", "ebpf/", "cext/")):
            files |= self.unnamed
        return Pick(f"the tests of {subject}", frozenset(files))

    def named_by(self, patterns: str) -> set[str]:
        """Return the files that a value of SUBJECTS names."""
        globs = [re.sub(r"([^/]*)$", r"test_\1.py", f"tests/{word}", count=1) for word in patterns.split()]
        globs = [glob.replace("/test_*.py", "/*") for glob in globs]  # With the folders below it.
        return {file for file in self.files if any(fnmatchcase(file, glob) for glob in globs)}

    @cached_property
    def unnamed(self) -> set[str]:
        """The files that no subject names, such as new ones. They may be about any source."""
        named = self.named_by(" ".join(set(" ".join(SUBJECTS.values()).split()) - _MANY_SUBJECTS))
        return set(self.files) - named - self._below("tests/unit")

    def _pick_for_test_code(self, path: str) -> Pick:
        changed = PurePosixPath(path)
        affected = self._with_importers(path)
        files = affected & set(self.files)
        for name in map(PurePosixPath, affected):
            if name.name == "conftest.py":
                files |= self._below(str(name.parent))
        if changed.match("test_*.py"):
            if changed.parts[1] not in FOLDERS:
                return Pick("not in the long run: see `make help` for its target", frozenset(files))
            return Pick("changed tests, and those that import them", frozenset(files))
        if path.startswith("tests/") and (not files or changed.name == "__init__.py"):
            # Data, C, or a program that tests start by its path.
            folder = "/".join(changed.parent.parts[:2])
            return Pick(f"the long tests in {folder}", frozenset(files | self._below(folder)))
        return Pick("the tests that import this", frozenset(files))

    def _with_importers(self, path: str) -> set[str]:
        found, waiting = {path}, [path]
        while waiting:
            module = waiting.pop().removesuffix(".py").removesuffix("/__init__").replace("/", ".")
            waiting += self._importers[module] - found
            found |= self._importers[module]
        return found

    @cached_property
    def _importers(self) -> dict[str, set[str]]:
        """The files that name each module. A name in a string counts, because tests run helpers with `python -m`."""
        importers = defaultdict(set)
        for file in (name for folder in _TEST_CODE for name in self._find(folder, "*.py")):
            text = (self._root / file).read_text()
            modules = set(_MODULE.findall(text))
            for package, names in _FROM_IMPORT.findall(text):
                modules.update(f"{package}.{name}" for name in re.findall(r"\w+", names))
            for module in modules:
                importers[module].add(file)
        return importers

    def _below(self, folder: str) -> set[str]:
        return {file for file in self.files if file.startswith(f"{folder}/")}

    def _find(self, folder: str, pattern: str) -> list[str]:
        return sorted(str(file.relative_to(self._root)) for file in (self._root / folder).rglob(pattern))


def subject_of(path: str) -> str | None:
    """Return the longest key of SUBJECTS that is `path` or a folder above it."""
    changed = PurePosixPath(path)
    return next((str(place) for place in (changed, *changed.parents) if str(place) in SUBJECTS), None)


def changed_paths(root: Path, base: str | None) -> tuple[str, list[str]]:
    """Return the merge base with `base`, and the paths that differ from it. Exits if there is none."""

    def git(*words: str, check: bool = True) -> str:
        return subprocess.run(["git", *words], cwd=root, capture_output=True, text=True, check=check).stdout

    candidates = [base] if base else UPSTREAMS
    for candidate in candidates:
        if commit := git("merge-base", "--end-of-options", "HEAD", candidate, check=False).strip():
            # A moved file counts for both packages.
            listed = git("diff", "--name-only", "--no-renames", "-z", commit, "--")
            listed += git("ls-files", "--others", "--exclude-standard", "-z")
            return f"{commit[:8]} ({candidate})", sorted(set(listed.split("\0")) - {""})
    sys.exit(
        f"{root}: git finds no common commit of HEAD and {' or '.join(candidates)}. "
        "Fetch it, or name another with --base (BASE=COMMIT)."
    )


def choose(root: Path, base: str | None) -> tuple[list[str], set[str]]:
    """Print what the changes pick, and why. Return those files, and the ones among them that have changed."""
    commit, paths = changed_paths(root, base)
    picker = Picker(root)
    paths_by_pick = defaultdict(list)
    for path in paths:
        paths_by_pick[picker.pick(path)].append(path)
    print(f"{len(paths)} paths differ from {commit}")
    for pick, causes in paths_by_pick.items():
        print(f"\n{_wrapped(causes, '')}\n  -> {pick.why}: {len(pick.files)} files")
        if 0 < len(pick.files) < len(picker.files):
            print(_wrapped(sorted(file.removeprefix("tests/") for file in pick.files), "     "))
    picked = [file for file in picker.files if any(file in pick.files for pick in paths_by_pick)]
    print(f"\n{len(picked)} of {len(picker.files)} files are picked", flush=True)
    return picked, set(paths) & set(picked)


def _wrapped(paths: list[str], indent: str) -> str:
    return textwrap.fill(" ".join(paths), 120, initial_indent=indent, subsequent_indent=indent, break_on_hyphens=False)
