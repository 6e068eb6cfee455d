# SPDX-License-Identifier: Apache-2.0
"""The ledger of the files that have passed, by commit and seed, from which `--resume` finishes a run."""

from __future__ import annotations

import hashlib
import json
import subprocess
from pathlib import Path

from tests.long.running import Job, Outcome

NAME = "passed.jsonl"


def current_commit() -> str:
    """Return HEAD's hash, followed by a checksum of the uncommitted changes and new files if there are any.

    Outside a clone the result is empty.
    """

    def git(*arguments: str) -> bytes:
        return subprocess.run(["git", *arguments], capture_output=True, check=False).stdout

    # `--record` writes the durations, which no test reads.
    changes = git("diff", "--binary", "HEAD", "--", ":/", ":(top,exclude)tests/long/durations.json")
    for name in git("ls-files", "-z", "--others", "--exclude-standard").split(b"\0")[:-1]:
        path = Path(name.decode())
        changes += name + (path.read_bytes() if path.is_file() else b"")
    head = git("rev-parse", "HEAD").decode().strip()
    return f"{head}+{hashlib.sha256(changes).hexdigest()[:12]}" if changes else head


class Ledger:
    """The passes of one commit. Each pass is a line that is appended at once, so a killed run loses none."""

    def __init__(self, logs: Path, commit: str) -> None:
        self._file = logs / NAME
        self._commit = commit
        self._entries = []
        for line in self._file.read_text().splitlines() if self._file.exists() else []:
            try:
                entry = json.loads(line)
            except ValueError:  # A power cut has torn the line; its file runs again.
                continue
            if entry["commit"] == commit:
                self._entries.append(entry)

    def last_seed(self) -> int | None:
        """Return the seed of this commit's latest pass, or None if no file has passed on it."""
        return self._entries[-1]["seed"] if self._entries else None

    def earlier_pass(self, job: Job, seed: int) -> Outcome | None:
        """Return the outcome of a pass with `seed` that ran the same tests as `job`, or None."""
        for entry in reversed(self._entries):
            if (entry["seed"], entry["job"], entry["tests"]) == (seed, job.name, job.tests):
                return Outcome(job, entry["seconds"], len(job.tests), [], Path(entry["log"]))
        return None

    def add(self, outcome: Outcome, seed: int) -> None:
        """Append `outcome` to the ledger, unless a test has failed."""
        if outcome.failures:
            return
        entry = {"commit": self._commit, "seed": seed, "job": outcome.job.name, "tests": outcome.job.tests}
        entry |= {"seconds": round(outcome.seconds, 1), "log": str(outcome.log)}
        with self._file.open("a") as file:
            file.write(json.dumps(entry) + "\n")
