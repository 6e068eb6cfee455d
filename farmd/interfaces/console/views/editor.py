# SPDX-License-Identifier: Apache-2.0
"""The errors in a file that somebody edits, with their lines. Pure."""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import PurePath

from farmd.base.errors import ConfigError, FarmError

_PLACE = re.compile(r"(.*):(\d+):(\d+)")


@dataclass(frozen=True, slots=True)
class EditorError:
    """An error for the editor. `line` and `column` count from 1, and are 0 if it has no place in the edited text."""

    subject: str
    cause: str
    next_step: str
    line: int = 0
    column: int = 0
    text: str = ""
    """What stands in that line."""


def validation_errors(error: FarmError, text: str, module: str = "") -> list[EditorError]:
    """List the problems in `error` for the editor, each with its line if it lies in the edited `text`.

    `text` is the module.toml of `module`, or farm.toml if `module` is empty.
    """
    problems = [(error.subject, error.cause, error.next_step)]
    if isinstance(error, ConfigError):
        problems = [(problem.place, problem.cause, problem.next_step) for problem in error.problems]
    lines, errors = text.split("\n"), []
    for subject, cause, next_step in problems:
        place = _PLACE.fullmatch(subject)
        if place and _is_edited(PurePath(place[1]), module) and 0 < (line := int(place[2])) <= len(lines):
            errors.append(EditorError(subject, cause, next_step, line, int(place[3]), lines[line - 1].strip()))
        else:
            errors.append(EditorError(subject, cause, next_step))
    return errors


def _is_edited(file: PurePath, module: str) -> bool:
    """Return whether `file` is the one in the editor: the module.toml of `module`, or else farm.toml.

    A change in one file can make a line of another file wrong.
    """
    return (file.name == "module.toml" and file.parent.name in ("", module)) if module else file.name == "farm.toml"
