# SPDX-License-Identifier: Apache-2.0
"""No message and no page names a hidden spelling of a command."""

from __future__ import annotations

import ast
import re
from pathlib import Path

import pytest

from farmd.cli.command_table import ALIASES

ROOT = Path(__file__).parents[3]
PLACES = ("farmd", "docs", "examples", "README.md", "packaging/reference.toml")
SUFFIXES = {".py", ".md", ".toml", ".html", ".yml", ".json"}
FOR_OLDER_RELEASES = ("farmd/compat/", "examples/ansible/", "farmd/mirror/datapath/guard_mounts.py")
STORED = "farmctl certbot --hook"
"""certbot keeps this line, and may run it on a node with an older release."""
_OPTIONS = r"(?:(?:--(?:node|socket|timeout) \S+|--json) )*"
HIDDEN = re.compile(rf"(?<![\w/-])farmctl {_OPTIONS}(?:{'|'.join(ALIASES)})(?![\w-])")


def texts_of(file: Path) -> list[str]:
    """A page as one line. Of Python, each string, even if it is written in pieces."""
    source = file.read_text()
    if file.suffix != ".py":
        return [source]
    texts = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.JoinedStr):
            texts.append("".join(part.value if isinstance(part, ast.Constant) else "X" for part in node.values))
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            texts.append(node.value)
    return texts


def hidden_spellings(text: str) -> list[str]:
    return HIDDEN.findall(" ".join(text.split()).replace(STORED, ""))


@pytest.mark.parametrize(
    ("text", "count"), [("Run `farmctl --node n2\n  leave`", 1), ("farmctl node leave; farmctl status", 0)]
)
def test_the_search_finds_only_hidden_spellings(text, count):
    assert len(hidden_spellings(text)) == count


def test_no_message_or_page_names_a_hidden_spelling():
    found = set()
    for place in PLACES:
        for file in (ROOT / place, *(ROOT / place).rglob("*")):
            name = str(file.relative_to(ROOT))
            if file.suffix in SUFFIXES and not name.startswith(FOR_OLDER_RELEASES) and "farmctl" in file.read_text():
                found |= {f"{name}: {spelling}" for text in texts_of(file) for spelling in hidden_spellings(text)}

    assert sorted(found) == []
