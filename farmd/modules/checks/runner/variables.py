# SPDX-License-Identifier: Apache-2.0
"""Finds out whether a command line may give each module another result."""

from __future__ import annotations

import os
import re
import shlex
import shutil
from contextlib import suppress

_NAMES = (b"SAFEMODULE", b"SAFEUSER", b"safekit")
"""The variables that differ between modules, and the command that reads them."""
_WORD = re.compile(r"[\w./+@-]+")
_KERNELS_OWN = ("/proc/", "/sys/", "/dev/")
_MOST_SCRIPTS = 100
_MOST_BYTES = 64 << 20


def may_read_module(command: str, search_path: str) -> bool:
    """Return whether `command`, or a file that it leads to, mentions a variable that differs between modules.

    The result is also True if there is too much to read.

    Scripts lead to the files that they name: by a full path, in `search_path`, or beside themselves.
    """
    if any(name in command.encode() for name in _NAMES):
        return True
    words = set(_WORD.findall(command))
    with suppress(ValueError):
        words.update(shlex.split(command))
    waiting = _files(words, "/", search_path)
    seen = set()
    scripts = 0
    while waiting:
        path = waiting.pop()
        seen.add(path)
        try:
            with open(path, "rb") as file:
                content = file.read(_MOST_BYTES)
        except OSError:
            return True
        if any(name in content for name in _NAMES) or scripts > _MOST_SCRIPTS:
            return True
        if content.startswith(b"#!") or path.endswith(".sh"):
            scripts += 1
            code = re.sub(r"(?m)^[ \t]*#.*", "", content.decode(errors="replace"))
            waiting |= _files(set(_WORD.findall(code)), os.path.dirname(path), search_path) - seen
    return False


def _files(words: set[str], folder: str, search_path: str) -> set[str]:
    """Return the real paths of the files that `words` may name: absolute, in `folder`, or in `search_path`."""
    paths = {word for word in words if word.startswith("/")}
    paths |= {os.path.join(folder, word.lstrip("/")) for word in words}
    paths |= {shutil.which(word, path=search_path) or "" for word in words}
    real_paths = (
        os.path.realpath(path) for path in paths if os.path.isfile(path) and not path.startswith(_KERNELS_OWN)
    )
    return {path for path in real_paths if not path.startswith(_KERNELS_OWN)}
