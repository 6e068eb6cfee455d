# SPDX-License-Identifier: Apache-2.0
"""The status of a mirror without an agent, from its folder and the table of mounts."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Any

from farmd.base.errors import FarmError
from farmd.config.mirror.reader import load, load_or_recall
from farmd.mirror.datapath.covers import uncovered

_UNKNOWN = {"mirror": "", "node": 0, "directory": "", "directories": [], "exclude": [], "image_bytes": 0}


def stopped_status(folder: Path) -> dict[str, Any]:
    """A mistake in mirror.toml is not raised but goes into `why`, so that `status` still lists the other mirrors."""
    told: dict[str, Any] = {**_UNKNOWN, "name": folder.name, "role": "stopped", "in_sync": False}
    with suppress(FarmError):
        config = load_or_recall(folder)
        told = config.stopped
        # A mirror without a record was never started: programs still use its directories.
        if (folder / "record").exists() and (paths := uncovered(config)):
            are = f"{', '.join(map(str, paths))} {'are' if paths[1:] else 'is'}"
            told["cover_trouble"] = f"{are} not covered, so what programs write there is not replicated"
    try:
        load(folder)
    except FarmError as error:
        told["why"] = f"{error.subject}: {error.cause}. {error.next_step.rstrip('.')}"
    return told
