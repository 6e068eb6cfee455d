# SPDX-License-Identifier: Apache-2.0
"""Markdown in the console: `code` in farmd's sentences, and the pages of the manual."""

from __future__ import annotations

import re
from dataclasses import dataclass
from functools import cache
from itertools import pairwise
from pathlib import Path
from typing import Any

from jinja2 import Template

from farmd.base.findings.runbooks import runbook_of
from farmd.base.manual import anchor_of, linked_topic, manual, title_of, topics

_CODE = re.compile(
    r'<(pre|textarea|code|svg|title)\b.*?</\1>|<(\w+) [^>]*class="[^"]*\b(?:diff|path)\b.*?</\2>|<[^>]*>|`([^`<>]+)`',
    re.DOTALL,
)
"""What stays as it is (files, output, tags), or words in backticks. Text is escaped, so `<` begins a tag."""


class ProseTemplate(Template):
    """A template in whose text `words in backticks` are shown as code, whoever wrote the sentence."""

    def render(self, *args: Any, **values: Any) -> str:
        """Render the template to HTML, and turn the words in backticks into `<code>`."""
        html = super().render(*args, **values)
        return _CODE.sub(_as_code, html) if "`" in html else html


def _as_code(match: re.Match[str]) -> str:
    """Return the HTML for a match of `_CODE`: words in backticks become `<code>`, linked if they name a help topic.

    Tags and preformatted text stay as they are.
    """
    if (words := match[3]) is None:
        return match[0].replace("`", "") if match[1] == "title" else match[0]
    href = manual_href(words.removeprefix("farmctl help ")) if words.startswith("farmctl help ") else ""
    return f'<a href="{href}"><code>{words}</code></a>' if href else f"<code>{words}</code>"


@cache
def _pages() -> dict[str, Path]:
    return topics(manual())


def manual_href(name: str) -> str:
    """Return the console's URL of the manual page for `name`, a topic or a finding's code; "" if there is none."""
    topic = name if name in _pages() else runbook_of(name)
    return f"/manual/{topic}" if topic in _pages() else ""


@dataclass(frozen=True, slots=True)
class ManualPage:
    """A page of the manual."""

    title: str
    html: str


@cache
def manual_page(topic: str) -> ManualPage:
    """Render the manual's page `topic` as HTML, with links that lead to the console. Raises KeyError and OSError."""
    from markdown_it import MarkdownIt

    page, parser = _pages()[topic], MarkdownIt("commonmark").enable("table")
    blocks = parser.parse(page.read_text(encoding="utf-8"))
    for block, following in pairwise(blocks):
        block.attrs.pop("style", None)  # The console's security policy forbids it.
        if block.type == "heading_open":
            block.attrs["id"] = anchor_of(following.content)
        elif block.type == "table_open":
            block.attrs |= {"class": "data", "tabindex": "0"}
        is_dead = False
        for token in block.children or ():
            if token.type == "link_open":
                token.attrs["href"] = href = _href(page, str(token.attrs["href"]))
                is_dead = not href
            if token.type == "image" and str(token.attrs["src"]).endswith(".svg"):
                token.type = "html_inline"
                token.content = (page.parent / str(token.attrs["src"])).read_text(encoding="utf-8")
            elif token.type == "image" or (is_dead and token.type in ("link_open", "link_close")):
                token.type = "text"  # Only pages and diagrams are shipped.
    html = parser.renderer.render(blocks, parser.options, {})
    return ManualPage(title_of(page), html.replace("<pre>", '<pre class="text" tabindex="0">'))


def _href(page: Path, link: str) -> str:
    """Convert a `link` in the manual's `page` to its URL in the console; "" if its target is not shipped."""
    if "://" in link:
        return link
    topic, (_, mark, heading) = linked_topic(page, link, _pages()), link.partition("#")
    return f"/manual/{topic}{mark}{heading}" if topic else ""
