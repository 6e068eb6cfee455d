# SPDX-License-Identifier: Apache-2.0
"""Asks a running database whether it syncs each commit. Only then is `ack = "barrier"` as safe as `strict`."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from farmd.base.errors import FarmError
from farmd.host import systemd
from farmd.modules import catalogue

_ASK_S = 5
_COMPLETE = "complete"


async def unsynced_settings(services: Sequence[str]) -> list[str] | None:
    """Return the settings of the database `services` that let a commit return without an fsync.

    Returns None if they cannot be read.
    """
    script = catalogue.unsynced_script(services)
    if not script or not systemd.present():
        return None
    # It always succeeds, or the journal would show a failed unit.
    argv = ["sh", "-c", f'timeout {_ASK_S} sh -c "$0" 2>/dev/null && echo {_COMPLETE}; true', script]
    with suppress(FarmError, TimeoutError):
        result = await systemd.run_unconfined(argv, "farmd reads a database's settings", timeout_s=2 * _ASK_S)
        lines = result.output.strip().splitlines()
        if lines[-1:] == [_COMPLETE]:
            return lines[:-1]
    return None
