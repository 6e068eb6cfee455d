# SPDX-License-Identifier: Apache-2.0
"""Exit codes, and how an error is printed on stderr: what it is about, why, and what to do next."""

from __future__ import annotations

import json
import sys
from enum import IntEnum

from farmd.base.envelope import envelope, error_data
from farmd.base.errors import ConfigError, FarmError
from farmd.base.findings.runbooks import runbook_of
from farmd.base.phrases import paragraph


class ExitCode(IntEnum):
    """What farmctl's exit status means. Part of the interface: numbers are never given a new meaning."""

    OK = 0
    FAILED = 1
    USAGE = 2
    UNHEALTHY = 3
    NOT_FOUND = 4
    NOT_PERMITTED = 5
    UNREACHABLE = 6
    TIMED_OUT = 7
    REFUSED = 8
    CONFIG = 9
    INTERRUPTED = 130
    READER_GONE = 141


MEANING = {
    ExitCode.OK: "done, or healthy",
    ExitCode.FAILED: "failed",
    ExitCode.USAGE: "wrong usage: nothing was done",
    ExitCode.UNHEALTHY: "not healthy: the cluster (status --check, --wait), this node (doctor) or a mirror",
    ExitCode.NOT_FOUND: "no such node, module, mirror or other named thing",
    ExitCode.NOT_PERMITTED: "not permitted: run it as root, or as a member of the group farmd (as good as root)",
    ExitCode.UNREACHABLE: "farmd does not answer on the socket",
    ExitCode.TIMED_OUT: "no answer in time; the command may still be carried out",
    ExitCode.REFUSED: "refused, because it is not safe or not possible now: the message says why",
    ExitCode.CONFIG: "the configuration has an error",
    ExitCode.INTERRUPTED: "interrupted (Ctrl-C)",
    ExitCode.READER_GONE: "the program that read the output has ended",
}

_BY_CODE = {
    "bad-request": ExitCode.USAGE,
    "unhealthy": ExitCode.UNHEALTHY,
    "not-found": ExitCode.NOT_FOUND,
    "not-permitted": ExitCode.NOT_PERMITTED,
    "unreachable": ExitCode.UNREACHABLE,
    "timed-out": ExitCode.TIMED_OUT,
    "refused": ExitCode.REFUSED,
    "config": ExitCode.CONFIG,
}


def exit_code(error: FarmError) -> ExitCode:
    """Return the exit code for `error`; `FAILED` if its kind has no exit code of its own."""
    return _BY_CODE.get(error.code, ExitCode.FAILED)


def print_error(error: FarmError, source: str | None = None) -> None:
    """Write `error` to stderr. For a ConfigError also quote the wrong lines, from `source` or else from its file."""
    if isinstance(error, ConfigError):
        from farmd.config import excerpt

        text = excerpt.render(error, source)
    else:
        text = paragraph(error.subject, error.cause, error.next_step)
    if runbook_of(error.finding):
        text += f" More: `farmctl help {error.finding}`"
    print(f"farmctl: {text}", file=sys.stderr)


def print_error_json(error: FarmError) -> None:
    """Write `error` to stderr as one line of the API's JSON. On stdout a script might take it for an answer."""
    print(json.dumps(envelope("Error", error_data(error)), ensure_ascii=False), file=sys.stderr)


def exit_code_table() -> str:
    """Return the exit codes and their meanings as a table for `farmctl help exit-codes`."""
    return "\n".join(f"  {code:>3}  {meaning}" for code, meaning in MEANING.items())
