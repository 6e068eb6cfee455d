# SPDX-License-Identifier: Apache-2.0
"""The log of a planned operation: the files in which its process leaves its progress.

The output has the lines for people, and any traceback. The steps lie beside it, as one JSON object a line. The
operation holds a lock on them for as long as it lives.
"""

from __future__ import annotations

import fcntl
import json
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, cast

from farmd.base.errors import error_from
from farmd.control.operations.progress import INTERRUPTED, Progress
from farmd.model.answers import StepData


def steps_file(output: Path) -> Path:
    """Return the path of the steps file that belongs to an operation's `output` file."""
    return output.with_suffix(".steps")


def cancel_file(output: Path) -> Path:
    """Return the path of the file whose existence cancels an operation, given its output or steps file."""
    return output.with_suffix(".cancel")


def is_operation_running(output: Path) -> bool:
    """Return whether the operation with this `output` file still runs, which its lock on the steps file shows."""
    try:
        with steps_file(output).open() as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False


def as_line(progress: Progress) -> str:
    """Serialize `progress` as one JSON line of an operation's steps file."""
    step: StepData = {
        "step": progress.step,
        "text": progress.line,
        "node": progress.node,
        "values": dict(progress.values),
        "outcome": progress.outcome,
        "kind": progress.kind,
        "plain": progress.text,
    }
    if progress.answer is not None:
        step["answer"] = dict(progress.answer)
    return json.dumps(step) + "\n"


def append_step(output: Path, progress: Progress) -> None:
    """Log `progress` for an operation that has no process yet. Raises OSError."""
    for file, line in ((output, f"{progress.line}\n"), (steps_file(output), as_line(progress))):
        with file.open("a", encoding="utf-8", errors="replace") as stream:
            stream.write(line)


def replay(step: StepData) -> Progress:
    """Return a recorded `step` as progress, or raise the error or interrupt with which it ended the operation."""
    if step["step"] == INTERRUPTED:
        raise KeyboardInterrupt
    if step["outcome"] == "error":
        raise error_from(step["values"])
    kind, outcome = cast(Any, step.get("kind", "progress")), cast(Any, step["outcome"])
    text = step.get("plain", step["text"])
    return Progress(step["step"], text, step["node"], step["values"], outcome, kind, step.get("answer"))


@dataclass(frozen=True, slots=True)
class OperationLog:
    """The output and the steps that an operation has written so far."""

    text: str
    steps: list[StepData]

    @classmethod
    def read(cls, output: Path) -> OperationLog:
        """Read an operation's `output` file and its steps. The record is empty if the operation never ran."""
        steps: list[StepData] = []
        with suppress(ValueError):  # The last line is still being written, or a power cut has damaged it.
            for line in text_in(steps_file(output)).splitlines():
                steps.append(json.loads(line))
        text = text_in(output)  # It is written first, so it is read last.
        # A step that the output lacks is from an earlier run: this one has not begun to write yet.
        return cls(text, steps if all(step["text"] in text for step in steps[-1:]) else [])

    @property
    def end(self) -> StepData | None:
        """The step with the outcome. None if the operation still runs, or was killed."""
        return next((step for step in reversed(self.steps) if step["outcome"]), None)


def text_in(file: Path) -> str:
    """Return the text that a process has written into `file` so far; "" if it cannot be read."""
    try:
        return file.read_text(encoding="utf-8", errors="replace")
    except OSError:
        return ""
