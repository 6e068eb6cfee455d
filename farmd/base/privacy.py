# SPDX-License-Identifier: Apache-2.0
"""Marks the parts of a text that may hold a secret, and hides them from everybody but administrators.

farmd cannot tell a password in a program's output. So code that quotes such output, or a setting, passes it through
`private`. The marks are plain quotation marks: they travel with the text through processes, files and other nodes.
Each way out to other readers calls `hide_private`: the API, notifications, health URLs, the log and the support file.
"""

from __future__ import annotations

import re
from dataclasses import replace
from functools import partial
from typing import TypeVar

from farmd.base.errors import ConfigError, FarmError
from farmd.base.terminal import map_texts, printable_line

OPEN = "\N{SINGLE LEFT-POINTING ANGLE QUOTATION MARK}"
CLOSE = "\N{SINGLE RIGHT-POINTING ANGLE QUOTATION MARK}"
HIDDEN = f"{OPEN}hidden{CLOSE}"
_PRIVATE = re.compile(f"{OPEN}[^{OPEN}{CLOSE}]*{CLOSE}|{OPEN}[^{OPEN}\n]*|^[^{OPEN}{CLOSE}\n]*{CLOSE}", re.MULTILINE)
"""A marked part, which may have been wrapped into lines; or what is left of one after a cut at either end."""

_T = TypeVar("_T")


def private(text: str) -> str:
    """Return `text` as one printable line, marked as for administrators only. An empty text stays empty."""
    line = printable_line(text).replace(OPEN, "<").replace(CLOSE, ">")
    return f"{OPEN}{line}{CLOSE}" if line else ""


def unmarked(text: str) -> str:
    """Return `text` without the marks of `private`, for code that reads a program's output."""
    return text.replace(OPEN, "").replace(CLOSE, "")


def with_private_query(url: str) -> str:
    """Return a URL, or its end, without the login and with the query marked as private."""
    place, query = re.match(r"([^?#]*)(.*)", url, re.DOTALL).groups()  # type: ignore[union-attr]
    return re.sub(r"//[^/]*@", "//", place, count=1) + query[:1] + private(query[1:])


def with_private_causes(error: FarmError) -> FarmError:
    """Mark the causes of a ConfigError, which quote settings. Return any other error unchanged."""
    if not isinstance(error, ConfigError):
        return error
    return ConfigError(tuple(replace(problem, cause=private(problem.cause)) for problem in error.problems))


def hide_private(value: _T) -> _T:
    """Return a text or a JSON value with `HIDDEN` in place of each marked part."""
    return map_texts(partial(_PRIVATE.sub, HIDDEN), value)
