# SPDX-License-Identifier: Apache-2.0
"""Finds the writes that the kernel has refused an application, in what its processes print.

Linux before 6.15 records no refusal of Landlock. So this reads the words of Python, Node.js, Ruby, PHP, Go, SQLite and
the shell's tools. A visitor may get text into a log, so the result only explains, and decides nothing.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from pathlib import Path

from farmd.config.app.values import HOME
from farmd.modules.apps import places

DATABASE = ":database"
"""Stands for a database of SQLite, whose errors name no file."""
SIGNS = "permission denied|unable to open database file|readonly database"
"""Each line that tells of a refusal matches this, in any case."""

_SQLITE = re.compile(r"unable to open database file|attempt to write a readonly database")
_NAME = r"([\w./@+~-]{1,300})"
_FORMS = tuple(
    map(
        re.compile,
        (
            rf"\[Errno 13\] Permission denied: (?:'[^']*' -> )?'{_NAME}'",
            rf"EACCES: permission denied, \w+ (?:'[^']*' -> )?'{_NAME}'",
            rf"Permission denied @ \w+ - {_NAME}",
            rf"\w\({_NAME}\): [Ff]ailed to open stream: Permission denied",
            rf"(?:^|[\s'\u2018\"]){_NAME}['\u2019\"]?: [Pp]ermission denied(?! for | to )",  # Not PostgreSQL's.
        ),
    )
)
_NO_PATH = re.compile(r"\w*Error|EACCES|error|stream")


def refused_places(lines: Iterable[str], release: Path) -> set[str]:
    """Return the folders that `lines` of the application in the folder `release` name as refused, or `DATABASE`."""
    refused = set()
    for line in lines:
        if _SQLITE.search(line):
            refused.add(DATABASE)
        elif match := next(filter(None, (form.search(line) for form in _FORMS)), None):
            refused.add(_refused_place(match[1], release))
    return refused - {""}


def _refused_place(name: str, release: Path) -> str:
    """Return the place to declare so that the file `name` can be written; "" if no declaration is what it lacks."""
    path = Path(os.path.normpath(release / name))
    home = places.path_of(HOME, release)
    if _NO_PATH.fullmatch(name) or (name.startswith("./") and os.path.isfile(path)):  # A script without its x bit.
        return ""
    if release in path.parents:
        place = str(path.relative_to(release))
    elif home in path.parents:
        place = f"{HOME}/{path.relative_to(home)}"
    else:
        return ""
    if "__pycache__" in path.parts:
        return ""
    # The first name that is missing is the one that could not be made.
    while places.folder_of(place) != place and not os.path.lexists(places.path_of(places.folder_of(place), release)):
        place = places.folder_of(place)
    is_file = places.is_named_like_file(place) or os.path.isfile(places.path_of(place, release))
    return places.folder_of(place) if is_file else place
