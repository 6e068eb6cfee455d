# SPDX-License-Identifier: Apache-2.0
"""Finds the pages of the manual by their topics."""

from __future__ import annotations

import re
from pathlib import Path

FOLDERS = ("runbooks", "how-to", "start", "explain", "reference", ".")
"""The folders with pages for users, the most urgent first."""


def manual() -> Path:
    """Return the folder of the manual's Markdown pages: inside an installed farmd, or `docs` of a clone."""
    package = Path(__file__).parents[1]
    return package / "docs" if (package / "docs").is_dir() else package.parent / "docs"


def topics(root: Path) -> dict[str, Path]:
    """Return the manual's pages below `root` by topic: a page's file name, or its folder's name for an index."""
    pages: dict[str, Path] = {}
    for folder in FOLDERS:
        for page in sorted((root / folder).glob("*.md")):
            is_index = page.stem in ("README", "index")
            pages.setdefault(("manual" if folder == "." else folder) if is_index else page.stem, page)
    return pages


def title_of(page: Path) -> str:
    """Return the first heading of the Markdown `page`; its file name if it has none."""
    lines = page.read_text(encoding="utf-8").splitlines()
    return next((line.removeprefix("# ") for line in lines if line.startswith("# ")), page.stem)


def anchor_of(heading: str) -> str:
    """Return the name by which a link reaches the section with this `heading`."""
    return re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-")


def text_of(page: Path, anchor: str = "") -> str:
    """Return the Markdown of `page`, or only of its section of the second level with that `anchor`."""
    text = page.read_text(encoding="utf-8")
    sections = re.split(r"(?m)^(?=## )", text)
    return next((section for section in sections if anchor_of(section[3:].partition("\n")[0]) == anchor), text)


def linked_topic(page: Path, link: str, pages: dict[str, Path]) -> str | None:
    """Return the topic that `link` on the manual's `page` leads to; None if it leads out of `pages`."""
    file = link.partition("#")[0]
    target = (page.parent / file).resolve() if file else page.resolve()
    return next((topic for topic, path in pages.items() if path.name == target.name and path.resolve() == target), None)
