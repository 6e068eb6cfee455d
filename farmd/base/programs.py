# SPDX-License-Identifier: Apache-2.0
"""Runs a short program and reads what it writes."""

from __future__ import annotations

import subprocess
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import asyncio

_MOST_BYTES = 64 << 20
"""Of each stream. Far more than any answer: it only keeps a runaway program from filling farmd's memory."""


@dataclass(frozen=True, slots=True)
class CommandEnd:
    """A program's exit status, and what it wrote."""

    status: int
    output: str
    errors: str

    @property
    def failure(self) -> str:
        """The program's error output on one line, or its exit status if it wrote none; "" if it succeeded."""
        return (" ".join(self.errors.split()) or f"exit status {self.status}") if self.status else ""

    def checked(self) -> str:
        """Return the program's output, or raise OSError with its first line of errors if it failed."""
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
    """Run `argv` to its end, and return its exit status and output. A status other than 0 raises nothing.

    `environment` replaces this process's variables, and `folder` is the working directory. Raises OSError if the
    program cannot start, and TimeoutError when it was killed after `timeout_s`.
    """
    try:
        done = subprocess.run(argv, input=stdin, capture_output=True, timeout=timeout_s, env=environment, cwd=folder)
    except subprocess.TimeoutExpired:
        raise TimeoutError(f"{argv[0]} does not answer within {timeout_s:g} s") from None
    return CommandEnd(done.returncode, done.stdout.decode(errors="replace"), done.stderr.decode(errors="replace"))


async def run_async(argv: Sequence[str], timeout_s: float | None = None) -> CommandEnd:
    """Run `argv` to its end without blocking the event loop, and return its status and output.

    Raises OSError if it cannot start, and TimeoutError after `timeout_s`. The program does not outlive this call.
    """
    import asyncio  # Too slow for the start of farmctl.

    pipe = subprocess.PIPE
    process = await asyncio.create_subprocess_exec(*argv, stdin=subprocess.DEVNULL, stdout=pipe, stderr=pipe)
    assert process.stdout is not None
    assert process.stderr is not None
    try:
        async with asyncio.timeout(timeout_s):
            output, errors = await asyncio.gather(tail(process.stdout, _MOST_BYTES), tail(process.stderr, _MOST_BYTES))
            await process.wait()
    finally:
        cut_off(process)
        await process.wait()
    return CommandEnd(process.returncode or 0, output.decode(errors="replace"), errors.decode(errors="replace"))


async def tail(stream: asyncio.StreamReader, most_bytes: int) -> bytes:
    """Read `stream` to its end, and return its last `most_bytes`. Otherwise the program would block on a full pipe."""
    kept = bytearray()
    while chunk := await stream.read(most_bytes):
        kept += chunk
        del kept[:-most_bytes]
    return bytes(kept)


def cut_off(process: asyncio.subprocess.Process) -> None:
    """Kill a program if it still runs, and close its pipes.

    What `systemd-run` has started keeps them open. `wait` would wait for that, and asyncio would close them only after
    the end of its loop, with a traceback. It has no public way to close them.
    """
    process._transport.close()  # type: ignore[attr-defined]
