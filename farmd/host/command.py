# SPDX-License-Identifier: Apache-2.0
"""Gives `farmd.base.programs` its error from the catalogue, which `base` cannot import."""

from __future__ import annotations

from farmd.base.errors import reason
from farmd.base.findings.catalogue.system import PROGRAM_MISSING
from farmd.base.programs import CommandEnd, run_async


async def run(argv: list[str], next_step: str, timeout_s: float | None = None) -> CommandEnd:
    """Run the command `argv` to its end, and return its exit status and output. A failing status is no error.

    Raises TimeoutError after `timeout_s`, and KernelError with the remedy `next_step` if it cannot start.
    """
    try:
        return await run_async(argv, timeout_s)
    except TimeoutError:
        raise
    except OSError as error:
        raise PROGRAM_MISSING.error(program=argv[0], cause=reason(error), remedy=next_step) from error
