# SPDX-License-Identifier: Apache-2.0
"""Runs a short program and reads what it writes. `farmd.host.command` does that in an event loop."""

from __future__ import annotations

import subprocess
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True, slots=True)
class CommandEnd:
    """A program's exit status, and what it wrote."""

    status: int
    output: str
    errors: str

    @property
    def failure(self) -> str:
        """Why it failed, in its own words; "" if it did not."""
        return (" ".join(self.errors.split()) or f"exit status {self.status}") if self.status else ""

    def checked(self) -> str:
        """Return the output, or raise OSError with the first line of the errors."""
        if self.status:
            raise OSError(self.errors.strip().partition("\n")[0] or self.failure)
        return self.output


def run(
    argv: Sequence[str | Path],
    timeout_s: float | None = None,
    *,
    stdin: bytes = b"",
    environment: Mapping[str, str] | None = None,
    folder: Path | None = None,
) -> CommandEnd:
    """Run `argv` to its end. Raises OSError if it cannot start, and TimeoutError when it was killed for `timeout_s`."""
    try:
        done = subprocess.run(argv, input=stdin, capture_output=True, timeout=timeout_s, env=environment, cwd=folder)
    except subprocess.TimeoutExpired:
        raise TimeoutError(f"{argv[0]} does not answer within {timeout_s:g} s") from None
    return CommandEnd(done.returncode, done.stdout.decode(errors="replace"), done.stderr.decode(errors="replace"))
