# SPDX-License-Identifier: Apache-2.0
"""Gives `farmd.base.programs` its error from the catalogue, which `base` cannot import."""

from __future__ import annotations

from farmd.base.errors import reason
from farmd.base.programs import CommandEnd, run_async
from farmd.findings.catalogue.system import PROGRAM_MISSING


async def run(argv: list[str], next_step: str, timeout_s: float | None = None) -> CommandEnd:
    """Run `argv`. Raises TimeoutError, and KernelError with `next_step` if it cannot start."""
    try:
        return await run_async(argv, timeout_s)
    except TimeoutError:
        raise
    except OSError as error:
        raise PROGRAM_MISSING.error(program=argv[0], cause=reason(error), remedy=next_step) from error
