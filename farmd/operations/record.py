# SPDX-License-Identifier: Apache-2.0
"""The files in which an operation that runs in a unit of its own leaves its progress.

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
from farmd.model.answers import StepData
from farmd.operations.progress import Progress

INTERRUPTED = "interrupted"
"""The last step of an operation that was cancelled."""


def steps_file(output: Path) -> Path:
    """Where the steps of the operation with this output are."""
    return output.with_suffix(".steps")


def cancel_file(output: Path) -> Path:
    """The file that cancels the operation with this output or these steps, once it exists."""
    return output.with_suffix(".cancel")


def is_written(output: Path) -> bool:
    """Whether the operation with this output has begun, and still lives."""
    try:
        with steps_file(output).open() as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False


def as_line(progress: Progress) -> str:
    """A line of the file of steps."""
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


def as_progress(step: StepData) -> Progress:
    """Return what `as_line` has written."""
    kind, outcome = cast(Any, step.get("kind", "progress")), cast(Any, step["outcome"])
    text = step.get("plain", step["text"])
    return Progress(step["step"], text, step["node"], step["values"], outcome, kind, step.get("answer"))


def replay(step: StepData) -> Progress:
    """Return a step for whoever follows the operation, or raise what has ended it."""
    if step["step"] == INTERRUPTED:
        raise KeyboardInterrupt
    if step["outcome"] == "error":
        raise error_from(step["values"])
    return as_progress(step)


@dataclass(frozen=True, slots=True)
class OperationRecord:
    """What an operation has left so far."""

    text: str
    steps: list[StepData]

    @classmethod
    def read(cls, output: Path) -> OperationRecord:
        """Empty if the operation never ran."""
        steps: list[StepData] = []
        with suppress(ValueError):  # The last line is still being written, or a power cut has damaged it.
            for line in text_in(steps_file(output)).splitlines():
                steps.append(json.loads(line))
        text = text_in(output)  # It is written first, so it is read last.
        # A step that the output lacks is from an earlier run: this one has not begun to write yet.
        return cls(text, steps if all(one["text"] in text for one in steps) else [])

    @property
    def end(self) -> StepData | None:
        """The step with the outcome. None if the operation still runs, or was killed."""
        return next((one for one in reversed(self.steps) if one["outcome"]), None)


def text_in(file: Path) -> str:
    """What a process has written into a file so far; "" if it cannot be read."""
    try:
        return file.read_text(encoding="utf-8", errors="replace")
    except OSError:
        return ""
