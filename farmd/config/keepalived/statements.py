# SPDX-License-Identifier: Apache-2.0
"""Parses the lines of a keepalived.conf into nested statements, each of which records its outcome in the import."""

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
from farmd.model.network.rules import Address

_PIECE = re.compile(r'[{}]|(?:"(?:\\.|[^"\\])*"|\$\{[^}]*\}|[^{}"])+|"')
_WORD = re.compile(r'"([^"]*)"|([^\s"]+)')
_ESCAPE = re.compile(r"\\(x[0-9A-Fa-f]+|[0-7]{1,3}|c.|.)")
_LETTERS = {"a": "\a", "b": "\b", "E": "\x1b", "f": "\f", "n": "\n", "r": "\r", "t": "\t", "v": "\v"}
_ONLY_AT_TOP = ("global_defs", "vrrp_instance", "vrrp_script", "vrrp_sync_group", "virtual_server")
_MOST_DEPTH = 8


class LineFate(StrEnum):
    """The outcome of a line of keepalived.conf in the import."""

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
        """The statement's words, split as keepalived splits most lines: only double quotes group words."""
        return [quoted or plain for quoted, plain in _WORD.findall(self.line.code)] or [""]

    @property
    def keyword(self) -> str:
        """The statement's first word."""
        return self.words[0]

    @property
    def value(self) -> str:
        """The statement's second word. Raises ConfigError if there is none."""
        if len(self.words) < 2 or not self.words[1]:
            raise self.line.error(f"{self.keyword} has no value", "Add it, or remove the line.")
        return self.words[1]

    def number(self, least: float, most: float, word: str | None = None, *, is_whole: bool = True) -> float:
        """Parse `word`, by default the statement's value, as a number from `least` to `most`. Raises ConfigError.

        With `is_whole` it must be an integer; otherwise it may have a fraction, but no sign.
        """
        word = self.value if word is None else word
        number = float(word) if re.fullmatch(r"[-+]?[0-9]+" if is_whole else r"[0-9]*\.?[0-9]+", word) else math.nan
        if not least <= number <= most:
            raise self.line.error(f'"{word[:40]}" is not a number from {least:g} to {most:g}', "Correct it.")
        return number

    def address(self) -> Address:
        """Parse the statement's value as an IP address. Raises ConfigError."""
        try:
            return ip_address(self.value)
        except ValueError:
            raise self.line.error(f'"{self.value[:60]}" is not an IP address', "Write one such as 192.0.2.1.") from None

    def arguments(self, text: str | None = None) -> list[str]:
        """Split `text`, by default this line, into words as keepalived splits a script's command.

        Both kinds of quotes and backslash escapes count. Raises ConfigError for a quote that is not closed.
        """
        text = self.line.code if text is None else text
        words: list[str] = []
        quote, is_in_word = "", False
        for token in re.finditer(rf"{_ESCAPE.pattern}|.", text, re.DOTALL):
            piece = token[0]
            if piece.isspace() and not quote:
                is_in_word = False
                continue
            words += [] if is_in_word else [""]
            is_in_word = True
            if piece in ("'", '"') and quote in ("", piece):
                quote = "" if quote else piece
            else:
                words[-1] += _unescaped(token[1]) if token[1] else piece
        if quote:
            raise self.line.error(f"a {quote} is not closed", "Add the second one.")
        return words

    def all(self, *keywords: str) -> list[ConfStatement]:
        """Return the statements directly in this block that have one of `keywords`, and that keepalived does not
        ignore.
        """
        return [statement for statement in self.block if statement.keyword in keywords and not statement.is_ignored]

    def last(self, *keywords: str) -> ConfStatement | None:
        """Return the last statement in this block with one of `keywords`, or None; mark earlier ones as overridden."""
        matches = self.all(*keywords)
        for earlier in matches[:-1]:
            earlier.mark_claimed(Unneeded.OVERRIDDEN, line=matches[-1].line.number)
        return matches[-1] if matches else None

    def first(self, keyword: str) -> ConfStatement | None:
        """Return the first statement in this block with `keyword`, or None.

        Marks the later ones as ignored repetitions, and empties their blocks.
        """
        matches = self.all(keyword)
        for later in matches[1:]:
            later.mark_claimed(Unneeded.REPEATED, line=matches[0].line.number)
            later.block.clear()
        return matches[0] if matches else None

    def mark_claimed(self, claim: ImportClaim, **values: object) -> None:
        """Mark this statement as carried over or unneeded, for the reason `claim`, whose text `values` fill in."""
        fate = LineFate.CARRIED if isinstance(claim, Carried) else LineFate.UNNEEDED
        self._mark(fate, claim.value.format(**values), claim)

    def mark_differing(self, says: str) -> None:
        """Mark this statement as working differently in farmd. `says` explains how."""
        self._mark(LineFate.DIFFERS, says)

    def mark_lost(self, says: str) -> None:
        """Mark this statement as lost: its effect ends with keepalived. `says` explains what to do."""
        self._mark(LineFate.LOST, says)

    def _mark(self, fate: LineFate, says: str, claim: ImportClaim | None = None) -> None:
        """Record the statement's outcome `fate`, its explanation `says`, and the claim behind it, if any."""
        self.fate = fate
        self.says = says
        self.claimed = claim

    def walk(self) -> Iterator[ConfStatement]:
        """Yield all statements in this block, at any depth, in the file's order."""
        for statement in self.block:
            yield statement
            yield from statement.walk()


def parse(lines: Iterable[ConfLine], start: ConfLine) -> ConfStatement:
    """Parse `lines` into a root statement at `start`, whose block is the whole file. Raises ConfigError.

    Like keepalived, it forgives a `}` too many between blocks, and one too few at the end.
    """
    open_blocks = [ConfStatement(start)]
    for line in lines:
        if odd := odd_character(re.sub(r'"[^"]*"', "", line.code)):
            raise line.error(f"the line has {odd}", "Type it again, with plain spaces, hyphens and straight quotes.")
        for piece in filter(None, map(str.strip, _PIECE.findall(line.code))):
            if piece == '"':
                raise line.error('a " is not closed', "Add the second one.")
            if piece == "}":
                del open_blocks[max(len(open_blocks) - 1, 1) :]
            elif piece != "{":
                open_blocks[-1].block.append(_new_statement(replace(line, code=piece), open_blocks))
            elif open_blocks[-1].block and len(open_blocks) <= _MOST_DEPTH:
                open_blocks.append(open_blocks[-1].block[-1])
            else:
                step = "If this is a template, import the file that is made of it."
                raise line.error("no keyword stands before this {, or it is nested too deeply", step)
    return open_blocks[0]


def _new_statement(line: ConfLine, inside: list[ConfStatement]) -> ConfStatement:
    """Return the statement for `line`, within the open blocks `inside`.

    Raises ConfigError for an unexpanded `${NAME}`, or a top-level keyword in a block that was not closed.
    """
    statement = ConfStatement(line)
    if parameter := re.search(r"\$\{[^}]*\}", re.sub(r'"(?:\\.|[^"\\])*"', "", line.code)):
        raise line.error(f"{parameter[0][:40]} has no fixed value on this node", "Define it above, or write its value.")
    if statement.keyword in _ONLY_AT_TOP and len(inside) > 1:
        cause = f"the block of {inside[1].keyword} is still open at the {statement.keyword} of line {line.number}"
        raise inside[1].line.error(cause, "Add the missing }.")
    return statement


def _unescaped(code: str) -> str:
    """Return the character that a backslash followed by `code` stands for: hexadecimal, octal, control or a letter."""
    if code[0] == "x" and code[1:]:
        return chr(int(code[1:], 16) & 0xFF)
    if code[0] == "c" and code[1:]:
        return chr(ord(code[1]) & 0x1F)
    return chr(int(code, 8) & 0xFF) if code[0] in "01234567" else _LETTERS.get(code, code)
