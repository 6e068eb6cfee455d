# SPDX-License-Identifier: Apache-2.0
"""Reads a list of addresses and networks as it is published: as lines, CSV, JSON or JSON lines.

No publisher is known by name. A value is an entry because it reads as one, and a line or a record with two addresses
that are no range is an error, since either might be the wrong one.
"""

from __future__ import annotations

import csv
import json
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import IPv4Network, ip_address, summarize_address_range
from pathlib import Path

from farmd.base.errors import ConfigError, Problem
from farmd.config.text_file import decode_anyhow, naming_characters, read_bytes
from farmd.model.network.networks import is_network, pack_network

_MOST_BYTES = 32 << 20
_MOST_PROBLEMS = 10
_MOST_HEADINGS = 10
_AROUND = " \t\r\xa0\ufeff\x1a\"',;"
"""Spaces, and what spreadsheets and joined files leave around a value."""
_COMMENT = re.compile(r"[#;](?<![^\s];)[^\n]*")
"""A semicolon right after an entry may stand before another one, which must not get lost."""
_QUOTED_OR_COMMENT = re.compile(rf'("[^"\n]*")|{_COMMENT.pattern}')
_QUOTED_CELL = re.compile(r'(?:^|(?<=[,;\t]))"(?:[^"]|"")*"(?=[,;\t\r]|$)', re.MULTILINE)
_DELIMITER = re.compile(r"[\t,;|]")
_DASH = re.compile(r"\s*[-\u2013]\s*")
_ADDRESS_LIKE = re.compile(r"(?:\d+\.|\[?[\da-fA-F]*:)[-\da-fA-F.:/\]\s\u2013]+")
_SPACED_SIGN = re.compile(r"\s*([-\u2013/])\s*(?=\d|[\da-fA-F]*:)")
_NO_HEADING = re.compile(r"^[^\s,;|]*(\w\.\w|:\w+:)|^\d+\.?$|::|(\d+\.){3}|\b(\d{1,3}\.){2}\d{1,3}\b")
"""A host name, or an address that is broken or stands in a sentence."""
_PREFIX_NAME = re.compile(r"(prefix|(net|subnet.?)?mask|cidr)(.?(len|length|bits))?", re.IGNORECASE)
_WITH_PORT = re.compile(r"([\d.]+):\d{1,5}|\[([\da-fA-F:.]+)\](?::\d{1,5})?")
_ZERO_PADDED = re.compile(r"\d{3}(\.\d{3}){3}")
"""Only with all twelve digits: `010.0.0.1` may be octal."""
_RANGE_NAMES = re.compile(r"(start|first|begin|from|low|min).*(end|last|stop|to|high|max)", re.IGNORECASE)
_SPACE = re.compile(r"(?:[\s\ufeff\x1a]|(?:#|//).*)*+")
"""Before, between and after JSON documents."""
_JSON_START = re.compile(_SPACE.pattern + r"""(\{|\[\s*([\[\]{"]|$))""")
_DECLARED_COUNT = re.compile(r"^# Entries\s*: (\d+) (?:subnets|unique IPs)", re.MULTILINE)
"""In the head of FireHOL's lists."""
_STEP = "Write one such as 203.0.113.7 or 203.0.113.0/24 on each line, and # before a comment. Nothing was changed."
_TWO_ADDRESSES = "has several addresses, which are not known to be a range"
_TWO_ADDRESSES_STEP = "Keep one address in each line or record, or write a range as FIRST-LAST. Nothing was changed."
_DOWNLOAD_STEP = "Check that it is a list of addresses, and download it again. Nothing was changed."


@dataclass(frozen=True, slots=True)
class NetworkList:
    """The addresses and networks of a file, and the signs that it is only the beginning of one."""

    entries: list[str]
    lacks_line_end: bool = False
    cut_off_cause: str = ""
    """How the file contradicts what it says about its own length."""


def read_networks(path: Path) -> NetworkList:
    """Return the entries of a file, with ranges as networks. Raises ConfigError with the first bad lines."""
    text = decode_anyhow(read_bytes(path, "Name another file.", _MOST_BYTES))
    return _read_json(text, path) if _JSON_START.match(text) else _read_lines(text, path)


def _read_lines(text: str, path: Path) -> NetworkList:
    """Parse a list of addresses that is plain lines or CSV. Raise ConfigError with the first bad lines of `path`."""
    lines = _without_comments(text).split("\n")
    entries: list[str] = []
    problems = []
    headings: dict[str, int] = {}
    has_ranges = False
    prefix_column = None
    for number, line in enumerate(lines, 1):
        if not (content := line.strip(_AROUND)):
            continue
        if is_network(content):
            entries.append(content)
            continue
        try:
            if values := _address_cells(line, prefix_column):
                has_ranges = has_ranges or _is_range(values, " ".join(headings))
                entries += _join_cells(values, has_ranges)
                continue
            if content in headings:  # Files were joined.
                continue
            if not entries and len(headings) < _MOST_HEADINGS and not _NO_HEADING.search(content):
                headings[content] = number
                prefix_column = _prefix_column(line)
                continue
            cause, step = _why_no_network(content), _STEP
        except ValueError as error:
            cause, step = str(error), _TWO_ADDRESSES_STEP
        problem = Problem(str(path), number, line.index(content) + 1, f"{content[:60]!r} {cause}", step)
        problems.append(naming_characters(problem, text))
        if len(problems) == _MOST_PROBLEMS:
            break
    if headings and not entries and not problems:  # Such as a web server's error page.
        content, number = next(iter(headings.items()))
        problems = [Problem(str(path), number, 1, f"{content[:60]!r} is no IP address or network", _DOWNLOAD_STEP)]
    if problems:
        raise ConfigError(tuple(problems))
    cut_off_cause = ""
    if (declared := _DECLARED_COUNT.search(text, 0, 8192)) and len(entries) < int(declared[1]):
        cut_off_cause = f"its head announces {int(declared[1]):,} entries, and it has {len(entries):,}"
    return NetworkList(list(dict.fromkeys(entries)), bool(text.rpartition("\n")[2].strip("\x1a")), cut_off_cause)


def _why_no_network(text: str) -> str:
    try:
        pack_network(text)
    except ValueError as error:
        return str(error)
    return ""


def _without_comments(text: str) -> str:
    """Return `text` without comments, and with each multi-line CSV row joined on its first line. Line numbers stay."""
    if '"' not in text:
        return _COMMENT.sub("", text)
    rows: list[str] = []
    lines = text.split("\n")
    while len(rows) < len(lines):
        start = len(rows)
        row, end = _QUOTED_OR_COMMENT.sub(r"\1", lines[start]), start + 1
        if row.count('"') % 2:  # A cell with line breaks.
            window = "\n".join(lines[start : start + 20])
            for cell in _QUOTED_CELL.finditer(window):
                if window.count("\n", 0, cell.start()) < end - start:
                    end = start + 1 + window.count("\n", 0, cell.end())
            if end > start + 1:
                row = " ".join(lines[start:end]).replace("\r", "")
        rows += [row, *[""] * (end - start - 1)]
    return "\n".join(rows)


def _cells(line: str) -> list[str]:
    """Split `line` into trimmed cells at the first kind of delimiter that it has. Raises ValueError."""
    line = line.strip(" \r\xa0\ufeff\x1a")
    has_quotes = '"' in line
    delimiter = _DELIMITER.search(re.sub(r'"[^"]*"', "", line) if has_quotes else line)
    if delimiter is None:
        cells = [line]
    elif has_quotes:
        try:
            cells = next(csv.reader([line], delimiter=delimiter[0], skipinitialspace=True))
        except csv.Error as error:
            raise ValueError(f"is no row of a table: {error}") from None
    else:
        cells = line.split(delimiter[0])
    return [cell.strip(_AROUND) for cell in cells]


def _address_cells(line: str, prefix_column: int | None) -> list[list[str]]:
    """Return a list of networks for each cell of `line` that is an address, a network or a range.

    If no cell is one, tries the line's words. `prefix_column` is the index of a column with the prefix length of the
    cell before it, if any. Raises ValueError for a malformed CSV row.
    """
    cells = _cells(line)
    if prefix_column and prefix_column < len(cells) and cells[prefix_column].lstrip("/").isdecimal():
        cells[prefix_column - 1] += "/" + cells[prefix_column].lstrip("/")
    if values := [networks for cell in cells if (networks := _networks_of(cell))]:
        return values
    words = [word.strip(_AROUND) for word in _SPACED_SIGN.sub(r"\1", line).split()]
    if not (words[0].isdecimal() or _networks_of(words[0])):
        return []  # A sentence or a command, such as `allow 192.0.2.7`.
    return [networks for word in words if (networks := _networks_of(word))]


def _prefix_column(header: str) -> int | None:
    """Return the index of the column that has the prefix length of the address before it, if the header names one."""
    names = _cells(header)
    for index in range(1, len(names)):
        if _PREFIX_NAME.fullmatch(names[index]) and not _RANGE_NAMES.search(" ".join(names[:index])):
            return index
    return None


def _networks_of(value: str) -> list[str]:
    """Return the networks that one value stands for; none if it is no address, network or range."""
    if not _ADDRESS_LIKE.fullmatch(value):
        return []
    if is_network(value):
        return [value]
    with suppress(ValueError):
        if len(ends := _DASH.split(value)) == 2:
            return _range_networks(_plain_address(ends[0]), _plain_address(ends[1]))
        host, slash, mask = value.partition("/")
        network = str(IPv4Network(value, strict=False)) if "." in mask else _plain_address(host) + slash + mask
        return [network] if is_network(network) else []
    return []


def _plain_address(value: str) -> str:
    """Return an address without a port, brackets or padding."""
    if with_port := _WITH_PORT.fullmatch(value):
        return with_port[1] or with_port[2]
    if _ZERO_PADDED.fullmatch(value):
        return ".".join(str(int(part)) for part in value.split("."))
    return value


def _range_networks(first: str, last: str) -> list[str]:
    """Return the fewest networks that cover a range. Raises ValueError."""
    try:
        networks = list(map(str, summarize_address_range(ip_address(first), ip_address(last))))
    except (TypeError, ValueError):
        raise ValueError("is no range from a lower address to a higher one") from None
    if networks[0].endswith("/0"):
        raise ValueError("is the range of all addresses")
    return networks


def _is_range(values: Sequence[list[str]], names: str) -> bool:
    """Return whether the first two of `values`, each a cell's networks, are the two ends of a range.

    They are if the column `names` say so (such as "start end"), or if they are round, such as x.0 and x.255.
    """
    if len(values) < 2:
        return False
    first, last = values[0][0], values[1][0]
    is_round = first.endswith((".0", "::")) and last.lower().endswith((".255", ":ffff"))
    return is_round or bool(_RANGE_NAMES.search(names))


def _join_cells(values: Sequence[list[str]], is_range: bool) -> list[str]:
    """Return the networks that the address cells `values` of one line or record stand for together.

    The cells may be all equal, an address and a netmask, or with `is_range` a first and a last address. Raises
    ValueError otherwise.
    """
    if all(networks == values[0] for networks in values):
        return values[0]
    first, second = values[0][0], values[1][0]
    if len(values) == 2 and second.startswith("255.") and (masked := _networks_of(f"{first}/{second}")):
        return masked
    if is_range and all(networks[0].startswith("255.") for networks in values[2:]):
        return _range_networks(first, second)
    raise ValueError(_TWO_ADDRESSES)


def _read_json(text: str, path: Path) -> NetworkList:
    """Parse a list of addresses in JSON: take the values of the keys that mostly hold addresses, at any depth.

    Raises ConfigError.
    """
    documents = list(_json_documents(text, path))
    records = [
        {key: (value, _networks_of(value.strip())) for key, value in record.items()}
        for document in documents
        for record in _text_records(document, "")
    ]
    balance: Counter[str] = Counter()
    for record in records:
        for key, (_, networks) in record.items():
            balance[key] += 1 if networks else -1
    entries = []
    for record in records:
        cells = {key: cell for key, cell in record.items() if balance[key] >= 0 and "version" not in key.lower()}
        try:
            entries += _record_networks(cells)
        except ValueError as error:
            values = [value for value, networks in cells.values() if not networks]
            value = (values or [value for value, _ in cells.values()])[0]
            step = _DOWNLOAD_STEP if values else _TWO_ADDRESSES_STEP
            cause = f"{value[:60]!r} {error}" if values else f"the record with {value[:60]!r} {error}"
            raise _error_at(text, max(text.find(f'"{value}"'), 0), path, cause, step) from None
    if records and not entries:
        raise ConfigError.of_file(path, f"it has no IP address or network: {text.strip()[:80]!r}", _DOWNLOAD_STEP)
    is_cut_off = isinstance(documents[-1], dict) and "sblid" in documents[-1]
    cut_off_cause = "it lacks the last line, with which Spamhaus ends its lists" if is_cut_off else ""
    return NetworkList(list(dict.fromkeys(entries)), cut_off_cause=cut_off_cause)


def _record_networks(cells: dict[str, tuple[str, list[str]]]) -> list[str]:
    """Return the networks of one JSON object, which may have an entry for each IP version.

    `cells` has, by key, the text and the networks parsed from it. Raises ValueError if a text is no network, or several
    are no range.
    """
    if not all(networks for _, networks in cells.values()):
        raise ValueError("is no IP address or network")
    entries = []
    for is_ipv6 in (False, True):
        by_key = {key: networks for key, (_, networks) in cells.items() if (":" in networks[0]) == is_ipv6}
        keys = list(by_key)
        if len(keys) == 2 and _RANGE_NAMES.search(f"{keys[1]} {keys[0]}"):
            keys.reverse()
        if values := [by_key[key] for key in keys]:
            entries += _join_cells(values, _is_range(values, " ".join(keys)))
    return entries


def _json_documents(text: str, path: Path) -> Iterator[object]:
    """Yield the one document of the JSON `text`, or each of JSON lines. Raises ConfigError about the file `path`."""
    decoder = json.JSONDecoder()
    position = 0
    while (spaces := _SPACE.match(text, position)) and spaces.end() < len(text):
        try:
            document, position = decoder.raw_decode(text, spaces.end())
        except json.JSONDecodeError as error:
            cause = f"the JSON is cut off or broken ({error.msg.removesuffix(' at').lower()})"
            raise _error_at(text, error.pos, path, cause, _DOWNLOAD_STEP) from None
        except (RecursionError, ValueError):
            raise _error_at(text, spaces.end(), path, "the JSON cannot be read", _DOWNLOAD_STEP) from None
        yield document


def _text_records(document: object, key: str) -> Iterator[dict[str, str]]:
    """Yield the strings of each object in the JSON `document`, by their keys.

    A string in an array, or a key that is an address, is a record of its own under the enclosing `key`.
    """
    pending = [(key, document)]
    while pending:
        key, value = pending.pop()
        if isinstance(value, str) and value.strip():
            yield {key: value}
        elif isinstance(value, list):
            pending += [(key, element) for element in reversed(value)]
        elif isinstance(value, dict):
            texts = {}
            for inner_key, inner in value.items():
                if _networks_of(inner_key):
                    yield {key: inner_key}
                elif not isinstance(inner, str):
                    pending.append((inner_key, inner))
                elif inner.strip():
                    texts[inner_key] = inner
            if texts:
                yield texts


def _error_at(text: str, position: int, path: Path, cause: str, step: str) -> ConfigError:
    line, column = text.count("\n", 0, position) + 1, position - text.rfind("\n", 0, position)
    return ConfigError((Problem(str(path), line, column, cause, step),))
