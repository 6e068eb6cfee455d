# SPDX-License-Identifier: Apache-2.0
"""Sorts tests into jobs, runs them, and reports every failure and each file's duration.

Each file has a pytest of its own, so one that hangs or spoils its process takes no other along. Three run at once, of
which at most two build labs. Tests that are marked `real_time` run afterwards, alone.
"""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from xml.etree import ElementTree

import pytest

from tests.box import boxed

BOXED = ("tests/mirror/", "tests/checksum/")
"""They use fixed ports, and mounts that must not reach other tests."""
AT_ONCE = 3
LABS_AT_ONCE = 2
SILENCE_LIMIT_S = 3600
"""A pytest hangs if it reports no test for so long. A whole fault matrix may take longer."""
CLEAN_UP_S = 120


@dataclass
class Job:
    """The tests of one file that run in one pytest."""

    file: str
    is_alone: bool = False
    builds_lab: bool = False
    tests: list[str] = field(default_factory=list)

    @property
    def name(self) -> str:
        return self.file + " (alone)" * self.is_alone


@dataclass(frozen=True)
class Outcome:
    job: Job
    seconds: float
    passed: int
    failures: list[str]
    log: Path


class Planner:
    """A plugin that sorts collected tests into jobs. It leaves out what `make test` runs below the paths `quick`.

    No case of the files `whole` rests in the rotation.
    """

    def __init__(self, quick: list[str], whole: set[str]) -> None:
        self._quick = tuple(quick)
        self._whole = whole
        self.jobs: dict[tuple[str, bool], Job] = {}

    @pytest.hookimpl(wrapper=True)
    def pytest_collection_modifyitems(self, items: list[pytest.Item]):
        kept = [item for item in items if _file_of(item) in self._whole]
        yield
        items[:] = kept + [item for item in items if _file_of(item) not in self._whole]

    def pytest_collection_finish(self, session: pytest.Session) -> None:
        for item in session.items:
            marks = {mark.name for mark in item.iter_markers()}
            if item.nodeid.startswith(self._quick) and not marks & {"long", "real_time"}:
                continue
            key = (_file_of(item), "real_time" in marks)
            job = self.jobs.setdefault(key, Job(*key))
            job.builds_lab |= "lab" in marks
            job.tests.append(item.nodeid)


def _file_of(item: pytest.Item) -> str:
    return item.nodeid.partition("::")[0]


class Running:
    """A job's pytest."""

    def __init__(self, job: Job, logs: Path) -> None:
        self.job = job
        self._log = logs / (re.sub(r"\W", "-", job.file.removesuffix(".py")) + "-alone" * job.is_alone + ".log")
        self._report = self._log.with_suffix(".xml")
        self._report.unlink(missing_ok=True)
        self._scratch = tempfile.mkdtemp()
        self._began_s = time.monotonic()
        command = [sys.executable, "-m", "pytest", "-v", "--durations=0", "--durations-min=1", *job.tests]
        command += [f"--junit-xml={self._report}", f"--basetemp={self._scratch}"]
        if job.file.startswith(BOXED):
            command = boxed(command)
        with self._log.open("w") as log:
            self._process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
            )

    def is_due(self) -> bool:
        """Return whether it has ended, or has to."""
        return self._process.poll() is not None or time.time() - self._log.stat().st_mtime > SILENCE_LIMIT_S

    def finish(self) -> Outcome:
        """End it if it still runs, as Ctrl-C would so that it removes its labs, and return the outcome."""
        if self._process.poll() is None:
            os.killpg(self._process.pid, signal.SIGINT)
            try:
                self._process.wait(CLEAN_UP_S)
            except subprocess.TimeoutExpired:
                os.killpg(self._process.pid, signal.SIGKILL)
        status = self._process.wait()
        subprocess.run(["rm", "-rf", "--one-file-system", self._scratch], check=False)
        cases = ElementTree.parse(self._report).findall(".//testcase[@name]") if self._report.exists() else []
        faults = {
            one.get("name"): fault for one in cases for fault in one if fault.tag in ("failure", "error", "skipped")
        }
        failures = [f"{name}: {' '.join(fault.get('message', '').split())[:200]}" for name, fault in faults.items()]
        if status and not failures:
            failures = [f"pytest ended with status {status}"]
        passed = sum(one.get("name") not in faults for one in cases)
        return Outcome(self.job, time.monotonic() - self._began_s, passed, failures, self._log)


def next_job(waiting: list[Job], running: list[Job]) -> Job | None:
    """Return the job that may start now, if there is one."""
    if len(running) >= AT_ONCE or any(job.is_alone for job in running):
        return None
    has_room_for_lab = sum(job.builds_lab for job in running) < LABS_AT_ONCE
    fitting = [job for job in waiting if not job.is_alone and (has_room_for_lab or not job.builds_lab)]
    return next(iter(fitting if fitting or running else waiting), None)


def run(jobs: list[Job], logs: Path, on_outcome: Callable[[Outcome], None]) -> list[Outcome]:
    """Run the jobs; print each outcome and pass it to `on_outcome`. After Ctrl-C, return the outcomes so far."""
    waiting = list(jobs)
    running: list[Running] = []
    outcomes: list[Outcome] = []
    try:
        while waiting or running:
            while job := next_job(waiting, [one.job for one in running]):
                waiting.remove(job)
                running.append(Running(job, logs))
            time.sleep(0.2)
            for one in [one for one in running if one.is_due()]:
                outcomes.append(one.finish())
                running.remove(one)
                on_outcome(outcomes[-1])
                print(f"[{len(outcomes):3}/{len(jobs)}] {_line(outcomes[-1])}", flush=True)
    except KeyboardInterrupt:
        print("Interrupted. Removing the labs...", flush=True)
    finally:
        for one in running:
            one.finish()
    return outcomes


def report(outcomes: list[Outcome]) -> None:
    """Print the durations by file and by folder, and then all failures."""
    folders_s = Counter()
    print("\nDurations")
    for one in sorted(outcomes, key=lambda one: one.seconds):
        folders_s[os.path.dirname(one.job.file)] += one.seconds
        print(_line(one))
    for folder, seconds in folders_s.most_common():
        print(f"{seconds:5.0f} s  in all  {folder}")
    for one in outcomes:
        if one.failures:
            print(f"\nFAILED {one.job.file}; see {one.log}", *one.failures, sep="\n    ")


def _line(outcome: Outcome) -> str:
    return f"{outcome.seconds:5.0f} s  {'FAILED' if outcome.failures else 'passed'}  {outcome.job.name}"
