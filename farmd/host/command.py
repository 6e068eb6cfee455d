# SPDX-License-Identifier: Apache-2.0
"""Runs a program to its end and reads what it writes, without blocking the event loop."""

from __future__ import annotations

import asyncio

from farmd.base.errors import reason
from farmd.base.programs import CommandEnd
from farmd.findings.catalogue.system import PROGRAM_MISSING

_NOTHING, _PIPE = asyncio.subprocess.DEVNULL, asyncio.subprocess.PIPE
_MOST_BYTES = 64 << 20
"""Of each stream. Far more than any answer: it only keeps a runaway program from filling farmd's memory."""


async def run(argv: list[str], next_step: str, timeout_s: float | None = None) -> CommandEnd:
    """Run `argv`. Raises KernelError with `next_step` if there is no such program.

    Raises TimeoutError after `timeout_s`. The program does not outlive this call.
    """
    try:
        process = await asyncio.create_subprocess_exec(*argv, stdin=_NOTHING, stdout=_PIPE, stderr=_PIPE)
    except OSError as error:
        raise PROGRAM_MISSING.error(program=argv[0], cause=reason(error), remedy=next_step) from error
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
    """The end of a program's output. All of it is read, or the program would wait for room in the pipe."""
    kept = bytearray()
    while some := await stream.read(most_bytes):
        kept += some
        del kept[:-most_bytes]
    return bytes(kept)


def cut_off(process: asyncio.subprocess.Process) -> None:
    """Kill a program if it still runs, and close its pipes.

    What `systemd-run` has started keeps them open. `wait` would wait for that, and asyncio would close them only after
    the end of its loop, with a traceback. It has no public way to close them.
    """
    process._transport.close()  # type: ignore[attr-defined]
