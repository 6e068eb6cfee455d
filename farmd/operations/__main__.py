# SPDX-License-Identifier: Apache-2.0
"""`python -m farmd.operations`: runs one operation in a unit of its own. farmd starts it, and may restart meanwhile."""

from __future__ import annotations

import argparse
import fcntl
import json
import os
import signal
import sys
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from farmd.base.envelope import error_data
from farmd.base.errors import FarmError
from farmd.base.phrases import paragraph
from farmd.findings.catalogue import kinds_by_code
from farmd.model.rolling import START_S, ReleaseOrder
from farmd.operations.clients import Clients
from farmd.operations.deploy import run_release_order
from farmd.operations.members import remove_member
from farmd.operations.module_roll import restart_in_turn
from farmd.operations.patch import patch
from farmd.operations.progress import Progress, Steps, run
from farmd.operations.record import INTERRUPTED, as_line, cancel_file
from farmd.operations.rolling import RollPace
from farmd.operations.upgrade import upgrade_all

_POLL_S = 0.1


def main(words: Sequence[str]) -> int:
    """Run the operation that the arguments `words` name, print and record its progress, and return the exit code."""
    arguments = _parser().parse_args(words)

    def record(progress: Progress) -> None:
        """Print one step of progress, and append it to the steps file."""
        # A full disk must not end a removal or an upgrade halfway.
        with suppress(OSError):
            sys.stdout.buffer.write(f"{progress.line}\n".encode(errors="replace"))
            sys.stdout.flush()
        with suppress(OSError), arguments.steps.open("a") as file:
            file.write(as_line(progress))

    with suppress(OSError):
        # It stays open, and so locked, until the process ends.
        fcntl.flock(
            os.open(arguments.steps, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o644), fcntl.LOCK_EX
        )
    try:
        run(_operation(arguments), record)
    except FarmError as error:
        text = paragraph(error.subject, error.cause, error.next_step)
        record(Progress("error", text, values=error_data(error), outcome="error", kind="remark"))
        return 1
    except KeyboardInterrupt:
        record(Progress(INTERRUPTED, "it was cancelled", outcome="error", kind="remark"))
        return 1
    return 0


def _interrupt_when(cancel: Path) -> None:
    """Start a thread that sends SIGINT to the calling thread, as Ctrl-C would, once the file `cancel` exists."""

    def watch() -> None:
        """Wait for the cancel file, then interrupt the main thread."""
        while not cancel.exists():
            time.sleep(_POLL_S)
        signal.pthread_kill(main_thread, signal.SIGINT)

    main_thread = threading.get_ident()
    signal.signal(signal.SIGINT, signal.default_int_handler)
    threading.Thread(target=watch, daemon=True).start()


def _operation(given: argparse.Namespace) -> Steps[None]:
    """Return the generator of steps for the operation that the parsed command line names."""
    cluster = Clients(given.socket)
    if given.operation == "release":
        os.environ["SUDO_USER"] = given.by  # The client names it to farmd, for the history.
        _interrupt_when(cancel_file(given.steps))
        return run_release_order(cluster, ReleaseOrder(**json.loads(given.order)))
    if given.operation == "patch":
        kinds_by_code()  # An error needs the catalogue, and the patch may replace its files under this process.
        return patch(cluster, given.folder)
    if given.operation == "upgrade":
        return upgrade_all(cluster, given.files)
    if given.operation in ("restart", "stopstart"):
        return restart_in_turn(cluster, given.module, RollPace(START_S, given.within, given.force), given.operation)
    return remove_member(cluster, given.node, force=given.force, alone=given.alone)


def _parser() -> argparse.ArgumentParser:
    """Build the command-line parser, with one subcommand per operation."""
    parser = argparse.ArgumentParser(prog="python -m farmd.operations")
    parser.add_argument("--socket", type=Path, required=True)
    parser.add_argument("--steps", type=Path, required=True)
    operations = parser.add_subparsers(dest="operation", required=True)
    operations.add_parser("upgrade").add_argument("files", type=Path, nargs="+")
    operations.add_parser("patch").add_argument("folder", type=Path)
    release = operations.add_parser("release")
    release.add_argument("--by", required=True)
    release.add_argument("order")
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
