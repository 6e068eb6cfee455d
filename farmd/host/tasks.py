# SPDX-License-Identifier: Apache-2.0
"""A task's own end: a program with all rights of root that reads a job from its folder, and leaves the result there.

The folder is in memory, and the job is deleted once it is read: it may hold a password.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, TypeVar

from farmd.base.envelope import error_data
from farmd.base.errors import FarmError, reason_and_file
from farmd.base.files.durable import replace_file
from farmd.base.findings.catalogue.provisions import TASK_FAILED
from farmd.base.net.codec import from_json
from farmd.base.privacy import private

JOB_FILE, RESULT_FILE, LOG_FILE = "job.json", "result.json", "output"

_Job = TypeVar("_Job")


def run_task(shape: type[_Job], work: Callable[[_Job], Mapping[str, Any] | None]) -> None:
    """Do the `work` for the job of this `shape` in the folder that the first argument names."""
    folder = Path(sys.argv[1])
    os.umask(0o022)
    job = json.loads((folder / JOB_FILE).read_text())
    (folder / JOB_FILE).unlink()
    try:
        outcome = {"result": work(from_json(shape, job)) or {}}
    except FarmError as error:
        outcome = {"error": error_data(error)}
    except OSError as error:
        outcome = {"error": error_data(TASK_FAILED.error(cause=private(reason_and_file(error))))}
    replace_file(folder / RESULT_FILE, json.dumps(outcome).encode())


def tell(line: str) -> None:
    """Show the task's progress to the person who waits for it."""
    print(line, flush=True)  # noqa: T201
