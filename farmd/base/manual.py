# SPDX-License-Identifier: Apache-2.0
"""Finds the pages of the manual by their topics."""

from __future__ import annotations

from pathlib import Path

FOLDERS = ("runbooks", "how-to", "start", "explain", "reference", ".")
"""The folders with pages for users, the most urgent first."""
MERGED = {
    "runbooks/recover": ("runbooks/stale-replica", "runbooks/split-brain"),
    "start/website": ("how-to/https-website",),
}
"""Pages, and the former pages that are now sections of them. Their topics and URLs still lead there."""


def manual() -> Path:
    """The folder of the manual's Markdown pages: inside an installed farmd, or `docs` of a clone."""
    package = Path(__file__).parents[1]
    return package / "docs" if (package / "docs").is_dir() else package.parent / "docs"


def topics(root: Path) -> dict[str, Path]:
    """The pages below `root` by their topics: a page's file name, or its folder's name for an index."""
    found: dict[str, Path] = {}
    for folder in FOLDERS:
        for page in sorted((root / folder).glob("*.md")):
            is_index = page.stem in ("README", "index")
            found.setdefault(("manual" if folder == "." else folder) if is_index else page.stem, page)
            for former in MERGED.get(f"{folder}/{page.stem}", ()):
                found[Path(former).name] = page
    return found


def title_of(page: Path) -> str:
    """A page's first heading. A generated page has a comment above it."""
    lines = page.read_text(encoding="utf-8").splitlines()
    return next((line.removeprefix("# ") for line in lines if line.startswith("# ")), page.stem)


def linked_topic(page: Path, link: str, pages: dict[str, Path]) -> str | None:
    """The topic that a link on `page` leads to; None if it leads out of `pages`."""
    file = link.partition("#")[0]
    target = (page.parent / file).resolve() if file else page.resolve()
    return next((topic for topic, one in pages.items() if one.name == target.name and one.resolve() == target), None)
