# SPDX-License-Identifier: Apache-2.0
"""`python -m farmd.operations`: runs one operation for the console. farmd starts it, and may restart meanwhile."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from farmd.base.envelope import error_data
from farmd.base.errors import FarmError
from farmd.base.phrases import paragraph
from farmd.model.rolling import START_S
from farmd.operations.clients import Clients
from farmd.operations.members import remove_member
from farmd.operations.module_roll import restart_in_turn
from farmd.operations.progress import Progress, Steps, run
from farmd.operations.record import as_line
from farmd.operations.rolling import RollPace
from farmd.operations.upgrade import upgrade_all


def main(words: Sequence[str]) -> int:
    """Print the lines for people, and append the steps to a file. Returns the exit code."""
    given = _parser().parse_args(words)

    def record(progress: Progress) -> None:
        # A full disk must not end a removal or an upgrade halfway.
        with suppress(OSError):
            sys.stdout.buffer.write(f"{progress.line}\n".encode(errors="replace"))
            sys.stdout.flush()
        with suppress(OSError), given.steps.open("a") as file:
            file.write(as_line(progress))

    with suppress(OSError):
        given.steps.write_text("")
    try:
        run(_operation(given), record)
    except FarmError as error:
        text = paragraph(error.subject, error.cause, error.next_step)
        record(Progress("error", text, values=error_data(error), outcome="error", kind="remark"))
        return 1
    return 0


def _operation(given: argparse.Namespace) -> Steps[None]:
    cluster = Clients(given.socket)
    if given.operation == "upgrade":
        return upgrade_all(cluster, given.files)
    if given.operation in ("restart", "stopstart"):
        return restart_in_turn(cluster, given.module, RollPace(START_S, given.within, given.force), given.operation)
    return remove_member(cluster, given.node, force=given.force, alone=given.alone)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m farmd.operations")
    parser.add_argument("--socket", type=Path, required=True)
    parser.add_argument("--steps", type=Path, required=True)
    operations = parser.add_subparsers(dest="operation", required=True)
    operations.add_parser("upgrade").add_argument("files", type=Path, nargs="+")
    remove = operations.add_parser("remove")
    remove.add_argument("--force", action="store_true")
    remove.add_argument("--alone", action="store_true")
    remove.add_argument("node")
    restart = operations.add_parser("restart", aliases=["stopstart"])
    restart.add_argument("--force", action="store_true")
    restart.add_argument("--within", type=int, required=True)
    restart.add_argument("module")
    return parser


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
