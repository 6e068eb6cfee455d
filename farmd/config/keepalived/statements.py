# SPDX-License-Identifier: Apache-2.0
"""From the lines of a keepalived.conf to statements with their blocks, and what the import says about each."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace
from enum import StrEnum
from ipaddress import ip_address

from farmd.config.keepalived.claims import Carried, ImportClaim, Unneeded
from farmd.config.keepalived.lines import ConfLine
from farmd.config.text_file import odd_character
from farmd.model.rules import Address

_PIECE = re.compile(r'[{}]|(?:"(?:\\.|[^"\\])*"|\$\{[^}]*\}|[^{}"])+|"')
_WORD = re.compile(r'"([^"]*)"|([^\s"]+)')
_ESCAPE = re.compile(r"\\(x[0-9A-Fa-f]+|[0-7]{1,3}|c.|.)")
_LETTERS = {"a": "\a", "b": "\b", "E": "\x1b", "f": "\f", "n": "\n", "r": "\r", "t": "\t", "v": "\v"}
_ONLY_AT_TOP = ("global_defs", "vrrp_instance", "vrrp_script", "vrrp_sync_group", "virtual_server")
_MOST_DEPTH = 8


class LineFate(StrEnum):
    """What becomes of a line."""

    CARRIED = "carried"
    DIFFERS = "differs"
    UNNEEDED = "unneeded"
    LOST = "lost"
    """Something stops working when keepalived is stopped."""


@dataclass(slots=True, eq=False)
class ConfStatement:
    """A keyword with its values, and the statements between its braces."""

    line: ConfLine
    block: list[ConfStatement] = field(default_factory=list)
    fate: LineFate | None = None
    says: str = ""
    claimed: ImportClaim | None = None
    is_ignored: bool = False

    @property
    def words(self) -> list[str]:
        """As keepalived splits most lines: only double quotes count."""
        return [quoted or plain for quoted, plain in _WORD.findall(self.line.code)] or [""]

    @property
    def keyword(self) -> str:
        """The first word."""
        return self.words[0]

    @property
    def value(self) -> str:
        """The second word. Raises ConfigError if there is none."""
        if len(self.words) < 2 or not self.words[1]:
            raise self.line.error(f"{self.keyword} has no value", "Add it, or remove the line.")
        return self.words[1]

    def number(self, least: float, most: float, word: str | None = None, *, is_whole: bool = True) -> float:
        """`word`, by default the value, as a number. Raises ConfigError."""
        word = self.value if word is None else word
        number = float(word) if re.fullmatch(r"[-+]?[0-9]+" if is_whole else r"[0-9]*\.?[0-9]+", word) else math.nan
        if not least <= number <= most:
            raise self.line.error(f'"{word[:40]}" is not a number from {least:g} to {most:g}', "Correct it.")
        return number

    def address(self) -> Address:
        """The value as an IP address. Raises ConfigError."""
        try:
            return ip_address(self.value)
        except ValueError:
            raise self.line.error(f'"{self.value[:60]}" is not an IP address', "Write one such as 192.0.2.1.") from None

    def arguments(self, text: str | None = None) -> list[str]:
        """`text`, by default the line, as keepalived splits a script's line: with both quotes, and with escapes."""
        text = self.line.code if text is None else text
        words: list[str] = []
        quote, is_in_word = "", False
        for found in re.finditer(rf"{_ESCAPE.pattern}|.", text, re.DOTALL):
            piece = found[0]
            if piece.isspace() and not quote:
                is_in_word = False
                continue
            words += [] if is_in_word else [""]
            is_in_word = True
            if piece in ("'", '"') and quote in ("", piece):
                quote = "" if quote else piece
            else:
                words[-1] += _unescaped(found[1]) if found[1] else piece
        if quote:
            raise self.line.error(f"a {quote} is not closed", "Add the second one.")
        return words

    def all(self, *keywords: str) -> list[ConfStatement]:
        """The statements of its block that have one of these keywords."""
        return [one for one in self.block if one.keyword in keywords and not one.is_ignored]

    def last(self, *keywords: str) -> ConfStatement | None:
        """The one that counts, if a keyword is repeated."""
        found = self.all(*keywords)
        for earlier in found[:-1]:
            earlier.claim(Unneeded.OVERRIDDEN, line=found[-1].line.number)
        return found[-1] if found else None

    def first(self, keyword: str) -> ConfStatement | None:
        """The one that counts, for a keyword whose repetitions keepalived ignores."""
        found = self.all(keyword)
        for later in found[1:]:
            later.claim(Unneeded.REPEATED, line=found[0].line.number)
            later.block.clear()
        return found[0] if found else None

    def claim(self, claim: ImportClaim, **values: object) -> None:
        """Note that it is carried or unneeded."""
        fate = LineFate.CARRIED if isinstance(claim, Carried) else LineFate.UNNEEDED
        self._mark(fate, claim.value.format(**values), claim)

    def differ(self, says: str) -> None:
        """Note that farmd works otherwise."""
        self._mark(LineFate.DIFFERS, says)

    def lose(self, says: str) -> None:
        """Note that what it does ends with keepalived."""
        self._mark(LineFate.LOST, says)

    def _mark(self, fate: LineFate, says: str, claim: ImportClaim | None = None) -> None:
        self.fate = fate
        self.says = says
        self.claimed = claim

    def walk(self) -> Iterator[ConfStatement]:
        """All statements in its block, at any depth, in the file's order."""
        for one in self.block:
            yield one
            yield from one.walk()


def parse(lines: Iterable[ConfLine], start: ConfLine) -> ConfStatement:
    """The whole file as the block of one statement at `start`. Raises ConfigError.

    Like keepalived, it forgives a `}` too many between blocks, and one too few at the end.
    """
    inside = [ConfStatement(start)]
    for line in lines:
        if odd := odd_character(re.sub(r'"[^"]*"', "", line.code)):
            raise line.error(f"the line has {odd}", "Type it again, with plain spaces, hyphens and straight quotes.")
        for piece in filter(None, map(str.strip, _PIECE.findall(line.code))):
            if piece == '"':
                raise line.error('a " is not closed', "Add the second one.")
            if piece == "}":
                del inside[max(len(inside) - 1, 1) :]
            elif piece != "{":
                inside[-1].block.append(_statement(replace(line, code=piece), inside))
            elif inside[-1].block and len(inside) <= _MOST_DEPTH:
                inside.append(inside[-1].block[-1])
            else:
                step = "If this is a template, import the file that is made of it."
                raise line.error("no keyword stands before this {, or it is nested too deeply", step)
    return inside[0]


def _statement(line: ConfLine, inside: list[ConfStatement]) -> ConfStatement:
    statement = ConfStatement(line)
    if found := re.search(r"\$\{[^}]*\}", re.sub(r'"(?:\\.|[^"\\])*"', "", line.code)):
        raise line.error(f"{found[0][:40]} has no fixed value on this node", "Define it above, or write its value.")
    if statement.keyword in _ONLY_AT_TOP and len(inside) > 1:
        cause = f"the block of {inside[1].keyword} is still open at the {statement.keyword} of line {line.number}"
        raise inside[1].line.error(cause, "Add the missing }.")
    return statement


def _unescaped(code: str) -> str:
    if code[0] == "x" and code[1:]:
        return chr(int(code[1:], 16) & 0xFF)
    if code[0] == "c" and code[1:]:
        return chr(ord(code[1]) & 0x1F)
    return chr(int(code, 8) & 0xFF) if code[0] in "01234567" else _LETTERS.get(code, code)
