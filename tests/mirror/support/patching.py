# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/mirror/test_patching.py` shares with other tests."""

from __future__ import annotations

from typing import Any

from farmd.mirror.resync.frames import Meta

PLAIN = {"m": 0o644, "u": 0, "g": 0, "t": 1_700_000_000_000_000_000}
TAKEN = {"m": 0o666, "u": 1234, "g": 1234, "t": 1}


def at(path: str, **more: Any) -> Meta:
    return {"p": path.encode().hex(), "n": 1, "a": PLAIN, "size": 3, "whole": True, "r": [], **more}


def hexed(text: str) -> str:
    return text.encode().hex()
