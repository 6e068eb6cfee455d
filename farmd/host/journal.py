# SPDX-License-Identifier: Apache-2.0
"""Reads what some units have written to systemd's journal, piece by piece."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any

from farmd.base.clock import utc_of_s
from farmd.base.findings.catalogue.system import SYSTEMCTL_FAILED, SYSTEMCTL_TIMED_OUT
from farmd.host import command
from farmd.model.journal import JournalData, LogLine

_PAGE_LINES = 1000
_PAGE_CHARACTERS = 500_000
_ANSWER_S = 20.0


async def read_journal(units: Sequence[str], after: str, last_lines: int) -> JournalData:
    """Return lines that the systemd services `units`, which may be patterns, have logged. Raises FarmError.

    `after` is the `end` of an earlier result, or `@SECONDS` since 1970. If it is "", the `last_lines` are returned.
    """
    began = f"@{time.time():.6f}"
    count = _PAGE_LINES if after else last_lines
    argv = ["journalctl", "--quiet", "--all", "--output=json", "--output-fields=MESSAGE,_SYSTEMD_UNIT,UNIT"]
    argv += [f"--unit={unit.removesuffix('.service')}.service" for unit in units]
    if after.startswith("@"):
        argv.append(f"--since={after}")  # With --lines, some versions would show the first lines and others the last.
    else:
        # Not --after-cursor: if that entry is gone, as after a reboot, older versions skip another one.
        argv += [f"--lines={count}", *[f"--cursor={after}"] * bool(after)]
    entries = list(_entries(await _run(argv)))
    page = JournalData(lines=[], end=after or began, has_more=bool(after) and len(entries) >= count)
    characters = 0
    for entry in entries:
        if characters > _PAGE_CHARACTERS:
            page["has_more"] = True
            break
        if entry["__CURSOR"] != after:
            page["lines"].append(line := _line(entry))
            page["end"] = entry["__CURSOR"]
            characters += len(line["text"])
    return page


async def _run(argv: list[str]) -> str:
    """Run the journalctl command `argv`, and return its output. Raises FarmError."""
    try:
        end = await command.run(["env", "LC_ALL=C", *argv], "Install coreutils", _ANSWER_S)
    except TimeoutError:
        raise SYSTEMCTL_TIMED_OUT.error(program="journalctl", within_s=_ANSWER_S) from None
    # That is how journalctl says that no unit of a pattern has logged anything yet.
    if end.failure and "No data available" not in end.errors:
        raise SYSTEMCTL_FAILED.error(program="journalctl", cause=end.failure)
    return end.output


def _entries(output: str) -> Iterator[dict[str, Any]]:
    """Yield the entries in journalctl's JSON `output`. The last one may be cut off, and is then left out."""
    for text in output.split("\n"):
        with suppress(ValueError):
            yield json.loads(text)


def _line(entry: dict[str, Any]) -> LogLine:
    unit = _text(entry.get("_SYSTEMD_UNIT"))
    if not unit.endswith(".service"):  # systemd itself has written it. A service could forge this field.
        unit = _text(entry.get("UNIT"))
    return LogLine(
        at=utc_of_s(int(entry["__REALTIME_TIMESTAMP"]) / 1e6, "microseconds"),
        process=unit.removesuffix(".service"),
        text=_text(entry.get("MESSAGE")),
    )


def _text(value: object) -> str:
    """Return a field's JSON `value` as text. journalctl writes binary data, and repeated fields, as lists."""
    if not isinstance(value, list):
        return value if isinstance(value, str) else ""
    if all(isinstance(part, int) for part in value):
        return bytes(value).decode(errors="backslashreplace")
    return " ".join(map(_text, value))
