# SPDX-License-Identifier: Apache-2.0
"""Explains a SafeKit package line by line: what each element and attribute leads to here."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from farmd.config.safekit.document import SafeElement, XmlError, own_macros, parse_xml
from farmd.config.safekit.package import read_userconfig
from farmd.config.safekit.vocabulary import TAGS, WordEffect


@dataclass(frozen=True, slots=True)
class Explained:
    """One element or attribute of a userconfig.xml, and its effect in farmd."""

    line: int
    word: str
    """`<rule>`, or `port="80"` of it."""
    effect: WordEffect
    says: str


def explain(package: Path) -> tuple[list[Explained], dict[str, str]]:
    """Return the effect of each element and attribute of the unpacked `package`, and its settable macros with values.

    Both are empty for a file that is not XML, which the reader reports with its place.
    """
    try:
        tree = parse_xml(read_userconfig(package))
    except XmlError:
        return [], {}
    return list(explain_tree(tree)), own_macros(tree)


def explain_tree(tree: SafeElement) -> Iterator[Explained]:
    """Yield the effect of every element and attribute in `tree`, in the file's order. Unknown ones are skipped."""
    for element in tree.walk():
        tag = TAGS.get(element.name)
        if tag is None:
            continue
        yield Explained(element.line, f"<{element.name}>", tag.effect, tag.says)
        for name, value in element.attributes.items():
            word = tag.attributes.get(name)
            if word is not None:
                effect = WordEffect.IDLE if value.lower() in word.harmless else word.effect
                yield Explained(element.line, f'  {name}="{value[:40]}"', effect, word.says)
