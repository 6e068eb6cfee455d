# SPDX-License-Identifier: Apache-2.0
"""The file that says how far a patch is. farmd begins it, and the operation keeps it up to date."""

from __future__ import annotations

import json
from pathlib import Path

from farmd.base.errors import writing
from farmd.base.files.durable import replace_file
from farmd.base.net.codec import from_json, to_json
from farmd.model.patching import PatchRecord

RECORD = "record.json"


def read_record(folder: Path) -> PatchRecord | None:
    """Read a patch's saved progress from `folder`. Return None if there is none, or the file is damaged."""
    try:
        return from_json(PatchRecord, json.loads((folder / RECORD).read_text()))
    except (OSError, ValueError, TypeError, LookupError):
        return None


def write_record(folder: Path, record: PatchRecord) -> None:
    """Write the patch's `record` durably into `folder`. Raises FarmError."""
    with writing(folder, "Make room there"):
        replace_file(folder / RECORD, json.dumps(to_json(record)).encode(), mode=0o600)
