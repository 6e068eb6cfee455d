# SPDX-License-Identifier: Apache-2.0
"""Recipes as the documents have them, so that tests try what people replica."""

from __future__ import annotations

import re
import textwrap
from pathlib import Path

ROOT = Path(__file__).parents[2]


def blocks(page: Path, language: str = r"\w*") -> list[str]:
    """The blocks of code of a page, in order."""
    found = re.findall(r"(?ms)^ *```(\w*)\n(.*?)^ *```$", page.read_text())
    return [textwrap.dedent(text) for kind, text in found if re.fullmatch(language, kind)]


def recipe(document: str, words: str) -> str:
    """The one block of code in `docs/DOCUMENT` that has these words."""
    (found,) = (block for block in blocks(ROOT / "docs" / document) if words in block)
    return found
