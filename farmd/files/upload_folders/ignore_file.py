# SPDX-License-Identifier: Apache-2.0
"""Writes Syncthing's ignore file. That must lie among the uploads, where a visitor's file may get its name."""

from __future__ import annotations

import os
import re
import secrets
import stat
import time
from collections.abc import Iterable
from pathlib import Path

from farmd.base.files.upload_names import (
    CONFLICT_MARK,
    IGNORE_FILE,
    KEPT_FOLDER,
    TEMPORARY_PREFIX,
    is_composed_utf8,
    temporary_name,
)
from farmd.files.shared_paths import trees

_HEAD = "// farmd writes this file."
_SYNTAX = re.compile(r"[\\*?\[\]{}]")
_UNWRITABLE = {ord("\n"): "[\t-\v]", 0xFFFD: "[\ufffc-\ufffe]"}
"""Syncthing reads neither character in a pattern, so a range stands for each."""


def ignore_text(names: Iterable[str]) -> str:
    """Return the text of Syncthing's ignore file, with these `names` of the upload folder."""
    lines = [_HEAD, f"/{KEPT_FOLDER}", "/lost+found", f"*{CONFLICT_MARK}*"]
    lines += [_pattern(name) for name in sorted(names) if is_composed_utf8(name)]
    return "\n".join([*lines, ""])


def _pattern(name: str) -> str:
    """Return a pattern for `name`. A bad one would stop the folder, and a wide one would hide other uploads."""
    pattern = _SYNTAX.sub(r"\\\g<0>", name).translate(_UNWRITABLE)
    if pattern[-1].isspace():  # Syncthing trims each line.
        pattern = f"{pattern[:-1]}[{pattern[-1]}]"
    return f"/{pattern}"


class IgnoreFile:
    """The ignore file of the upload folder `root`. Its methods raise OSError."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._path = root / IGNORE_FILE
        self._written: bytes | None = None
        self._draft = root / temporary_name(secrets.token_hex(100))  # No visitor can take this name first.

    def rescue_upload(self) -> bool:
        """If another file has taken this one's place, give it a name that is reported. Return whether one had."""
        status = trees.lstat_or_none(self._root, IGNORE_FILE)
        if status is None or (stat.S_ISREG(status.st_mode) and self._is_own()):
            return False
        self._path.rename(self._root / f"{TEMPORARY_PREFIX}upload-{time.time_ns()}{IGNORE_FILE}")
        return True

    def write(self, text: str) -> None:
        """Give the file this `text`, unless it has it."""
        data = text.encode()
        if data == self._written and self._path.exists():
            return
        self._draft.unlink(missing_ok=True)
        self._draft.write_bytes(data)
        self._draft.chmod(0o444)  # An application that opens it for an upload gets an error.
        os.utime(self._draft, ns=(time.time_ns(),) * 2)  # Syncthing goes by the time, and the kernel's own is coarse.
        self._draft.replace(self._path)
        self._written = data

    def _is_own(self) -> bool:
        try:
            with self._path.open("rb") as file:
                if self._written is None:
                    return file.read(len(_HEAD)) == _HEAD.encode()
                return file.read(len(self._written) + 1) == self._written
        except PermissionError:
            return False
