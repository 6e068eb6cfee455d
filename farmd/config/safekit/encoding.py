# SPDX-License-Identifier: Apache-2.0
"""The text of a userconfig.xml. Unlike farmd's own files, it may be in a code page, and packages are stored so."""

from __future__ import annotations

import codecs
import re
from contextlib import suppress
from pathlib import Path

from farmd.base.errors import ConfigError
from farmd.config.text_file import decode

_DECLARED = re.compile(rb"""<\?xml[^>]{0,100}\sencoding\s*=\s*["']([A-Za-z][\w.-]{0,40})["']""")


def userconfig_text(data: bytes) -> str:
    """Decode `data` as Unicode, or else as it declares, or else as windows-1252, which SafeKit's editors write."""
    return known_text(data) or _normalized(data.decode("cp1252", "replace"))


def known_text(data: bytes) -> str:
    """Like `userconfig_text`, but return "" instead of guessing."""
    with suppress(ConfigError):
        return decode(data, Path())
    if declaration := _DECLARED.match(data):
        with suppress(LookupError, ValueError):
            name = codecs.lookup(declaration[1].decode()).name
            # Editors on Windows call their own code page ISO-8859-1, and browsers read it so, too.
            text = data.decode("cp1252" if name == "iso8859-1" else name)
            return _normalized(text) if text.startswith("<?xml") else ""
    return ""


def _normalized(text: str) -> str:
    return decode(text.encode(errors="replace"), Path())
