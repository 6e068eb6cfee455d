# SPDX-License-Identifier: Apache-2.0
"""Runs one operation in a unit of its own. farmd starts it, and may restart meanwhile."""

from __future__ import annotations

import argparse
import fcntl
import os
import signal
import sys
import threading
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from farmd.base.findings.catalogue import kinds_by_code
from farmd.base.net.codec import from_json, to_json
from farmd.control.operations import clock
from farmd.control.operations.clients import Clients
from farmd.control.operations.kinds import load_kind
from farmd.control.operations.progress import Progress, is_restarting, retry, run
from farmd.control.operations.record import as_line, cancel_file, steps_file
from farmd.control.operations.runner import conduct
from farmd.model.envelope import OPERATION_VARIABLE
from farmd.model.operations import OperationRecord
from farmd.model.plans import Consent

_POLL_S = 0.1
_ANSWER_S = 20.0


def main(words: Sequence[str]) -> None:
    """Run the operation that the arguments `words` name, and log its progress."""
    parser = argparse.ArgumentParser(prog="python -m farmd.control.operations")
    parser.add_argument("--socket", type=Path, required=True)
    parser.add_argument("--log", type=Path, required=True, help="the file to which the standard output goes")
    parser.add_argument("operation")
    parser.add_argument("run")
    given = parser.parse_args(words)
    with suppress(OSError):
        # It stays open, and so locked, until the process ends.
        fcntl.flock(os.open(steps_file(given.log), os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o644), fcntl.LOCK_EX)
    kinds_by_code()  # An error needs the catalogue, and an upgrade or a patch may replace its files under this process.
    cluster = Clients(given.socket)
    client = cluster.patient(_ANSWER_S).client()
    answer = retry(partial(client.operation, given.operation), 3 * _ANSWER_S, is_restarting, _POLL_S)
    record = from_json(OperationRecord, answer.data["record"])
    if (str(record.run), record.leader) != (given.run, answer.node):
        return

    def store(new: OperationRecord) -> OperationRecord:
        """Have farmd save the record `new`, and return it with any request of a person."""
        return from_json(OperationRecord, client.save_operation(to_json(new)).data["record"])

    # The client names both to farmd: the person for the history, and the operation for its lock.
    os.environ.update({"SUDO_USER": record.by, OPERATION_VARIABLE: record.ident})
    kind = load_kind(record.kind)
    consent = Consent(record.consent.yes or kind.owns_modules, record.consent.accept)  # Each step has its own plan.
    steps = conduct(kind, record, replace(cluster, consenter=consent), store)
    _interrupt_when(cancel_file(given.log))
    run(steps, partial(_log_step, given.log))


def _log_step(log: Path, progress: Progress) -> None:
    """Print `progress`, and append it to the steps beside `log`. A full disk must not end an operation halfway."""
    with suppress(OSError):
        sys.stdout.buffer.write(f"{progress.line}\n".encode(errors="replace"))
        sys.stdout.flush()
    with suppress(OSError), steps_file(log).open("a") as file:
        file.write(as_line(progress))


def _interrupt_when(cancel: Path) -> None:
    """Send SIGINT to the calling thread, as Ctrl-C would, once the file `cancel` exists."""

    def watch() -> None:
        """Wait for the cancel file, then interrupt the main thread."""
        while not cancel.exists():
            clock.sleep(_POLL_S)
        signal.pthread_kill(main_thread, signal.SIGINT)

    main_thread = threading.get_ident()
    signal.signal(signal.SIGINT, signal.default_int_handler)
    clock.in_thread(watch)


if __name__ == "__main__":
    main(sys.argv[1:])
