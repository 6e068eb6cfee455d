# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/mirror/test_failback.py` shares with other tests."""

from __future__ import annotations

import os
from pathlib import Path

from tests.mirror.support.operations import Actor, Planner

KILLS = int(os.environ.get("FARMD_MIRROR_FAILBACKS", "4"))
SEEDS = range(max(3, KILLS // 2))


def act(root: Path, seed: int, count: int) -> None:
    """Random operations of all kinds, by several users."""
    actor, planner = Actor(root), Planner(seed)
    for _ in range(count):
        actor.act(planner.draw())
    actor.close()


def files(root: Path, count: int, size: int = 3000) -> list[Path]:
    made = [root / f"d{number % 10}" / f"f{number}" for number in range(count)]
    for number, path in enumerate(made):
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(os.urandom(size) + str(number).encode())
    return made


def poke(path: Path, offset: int, data: bytes) -> None:
    """Change a file in place; its size and, often, its modification time stay."""
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(data)
