# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/lab/test_rules.py` shares with other tests."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

from farmd.lab.farm import Farm


@contextmanager
def running(farm: Farm, node: str, argv: list[str]) -> Iterator[None]:
    with subprocess.Popen(farm.lab.command(node, argv), stdout=subprocess.DEVNULL) as process:
        try:
            yield
        finally:
            process.terminate()
            process.wait(10)


def held(farm: Farm, node: str) -> int | None:
    return next(one["held_connections"] for one in farm.status(node)["members"] if one["name"] == node)
