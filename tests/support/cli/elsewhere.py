# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/unit/interfaces/cli/test_elsewhere.py` shares with other tests."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from farmd.interfaces.cli.session import Session

SESSION, NOW = Session(Path()), "2026-08-01T12:00:05.000Z"
PRIM: dict[str, Any] = {"name": "db", "mode": "mirror", "state": "PRIM", "readiness": "Ready", "serving": True}
PRIM |= {"since": "2026-08-01T12:00:00.000Z", "wanted": True, "trouble": "", "waits_for": "", "checks": []}
SECOND = PRIM | {"state": "SECOND", "serving": False}
