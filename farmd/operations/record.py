# SPDX-License-Identifier: Apache-2.0
"""The files in which an operation that runs for the console leaves its progress.

The output has the lines for people, and any traceback. The steps lie beside it, as one JSON object a line. A farmd of
release 80bd2e1d writes and reads only the output.
"""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from farmd.operations.progress import Progress

if TYPE_CHECKING:
    from farmd.model.answers import StepData


def steps_file(output: Path) -> Path:
    """Where the steps of the operation with this output are."""
    return output.with_suffix(".steps")


def as_line(progress: Progress) -> str:
    """A line of the file of steps."""
    step: StepData = {
        "step": progress.step,
        "text": progress.line,
        "node": progress.node,
        "values": dict(progress.values),
        "outcome": progress.outcome,
    }
    return json.dumps(step) + "\n"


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
            for line in _text_of(steps_file(output)).splitlines():
                steps.append(json.loads(line))
        text = _text_of(output)  # It is written first, so it is read last.
        # A step that the output lacks is from an earlier run: release 80bd2e1d has started this one.
        return cls(text, steps if all(one["text"] in text for one in steps) else [])

    @property
    def end(self) -> StepData | None:
        """The step with the outcome. None if the operation still runs, was killed, or is of release 80bd2e1d."""
        return next((one for one in reversed(self.steps) if one["outcome"]), None)


def _text_of(file: Path) -> str:
    try:
        return file.read_text(encoding="utf-8", errors="replace")
    except OSError:
        return ""
