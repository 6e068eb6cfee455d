# SPDX-License-Identifier: Apache-2.0
"""A Markdown page as text for a terminal. Commands stay on one line, so that they can be copied. Pure."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

from markdown_it import MarkdownIt
from markdown_it.tree import SyntaxTreeNode

from farmd.interfaces.cli.output import Style

_GLUE = "\0"
"""Stands for a space at which no line may end. The parser leaves no such character in a text."""


@dataclass(frozen=True, slots=True)
class TerminalText:
    """Renders Markdown as terminal text. `reach` maps a link to how a reader follows it, or to ""
    if there is no way.
    """

    style: Style
    reach: Callable[[str], str]

    def render(self, markdown: str, width: int) -> str:
        """Render `markdown` as plain text, in lines of at most `width` characters where its words allow."""
        tree = SyntaxTreeNode(MarkdownIt("commonmark").enable("table").parse(markdown))
        return self._render_blocks(tree.children, width).replace(_GLUE, " ")

    def _render_blocks(self, nodes: Sequence[SyntaxTreeNode], width: int) -> str:
        return "\n\n".join(filter(None, (self._render_block(node, width) for node in nodes)))

    def _render_block(self, node: SyntaxTreeNode, width: int) -> str:
        """Render one Markdown block, such as a heading, paragraph, list or table; "" for an unsupported kind."""
        match node.type:
            case "heading":
                text = self._render_inline(node)
                return f"{self.style(text, 'bold')}\n{('=' if node.tag == 'h1' else '-') * min(len(text), width)}"
            case "paragraph":
                return _wrapped(self._render_inline(node), width)
            case "fence" | "code_block":
                return textwrap.indent(node.content.rstrip(), "    ")
            case "bullet_list" | "ordered_list":
                return "\n".join(self._render_list_items(node, width))
            case "table":
                return "\n\n".join(self._render_table_rows(node, width))
            case "blockquote":
                return textwrap.indent(self._render_blocks(node.children, width - 2), "| ")
        return ""

    def _render_list_items(self, node: SyntaxTreeNode, width: int) -> Iterator[str]:
        for number, item in enumerate(node.children, int(node.attrs.get("start", 1))):
            mark = f"{number}. " if node.type == "ordered_list" else "- "
            text = self._render_blocks(item.children, width - len(mark))
            gap = "\n" if "\n\n" in text and item.next_sibling else ""
            yield mark + textwrap.indent(text, " " * len(mark)).lstrip() + gap

    def _render_table_rows(self, table: SyntaxTreeNode, width: int) -> Iterator[str]:
        """Yield each row of a Markdown `table` as a paragraph, since columns of sentences do not
        fit into a terminal.
        """
        heads, *rows = (
            [self._render_inline(cell) for cell in row.children] for part in table.children for row in part.children
        )
        for first, *cells in rows:
            fields = (f"{head}: {cell}" if head else cell for head, cell in zip(heads[1:], cells, strict=True) if cell)
            yield "\n".join(
                [_wrapped(first, width), *(textwrap.indent(_wrapped(field, width - 4), "    ") for field in fields)]
            )

    def _render_inline(self, node: SyntaxTreeNode) -> str:
        """Return the inline content of `node` as unwrapped text. Spaces in code and link targets become `_GLUE`."""
        inner = "".join(self._render_inline(child) for child in node.children)
        match node.type:
            case "text":
                return node.content
            case "softbreak" | "hardbreak":
                return " "
            case "code_inline":
                return f"`{node.content.replace(' ', _GLUE)}`"
            case "html_inline":
                return " " if re.match("<br", node.content) else ""
            case "link" if way := self.reach(str(node.attrs["href"])):
                return inner if way == inner else f"{inner} ({way.replace(' ', _GLUE)})"
        return inner


def _wrapped(text: str, width: int) -> str:
    """Wrap `text` to `width` columns, but at least 20, without breaking words."""
    return textwrap.fill(text, max(width, 20), break_long_words=False, break_on_hyphens=False)
