# SPDX-License-Identifier: Apache-2.0
"""Recipes as the documents have them, so that tests try what people copy."""

from __future__ import annotations

from pathlib import Path


def recipe(document: str, words: str) -> str:
    """The one block of code in `docs/DOCUMENT` that has these words."""
    blocks = (Path(__file__).parents[2] / "docs" / document).read_text().split("```")[1::2]
    (found,) = (block for block in blocks if words in block)
    return found.partition("\n")[2]
